"""Runs the replicas of an example as processes, for the checks in this folder.

The importing script adds `crates/quorate-etcd/interop` to its path.
"""

import contextlib
import http.client
import json
import subprocess
import tempfile
import urllib.parse
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Self

import packages
from cluster import TARGET, eventually, expect, free_port

ROOT = Path(__file__).resolve().parent.parent
EXAMPLES = TARGET / "debug/examples"
CLI = TARGET / "debug/quorate"
NAMES = ["a", "b", "c"]


def build(*arguments: str) -> None:
    """Builds with the features of the tests, so that most of their build is reused."""
    subprocess.run(["cargo", "build", "--locked", "--workspace", *arguments], cwd=ROOT, check=True)


def request(port, path, method="GET"):
    """Returns the status, and the body or the target of a redirect."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    with contextlib.closing(connection):
        connection.request(method, path)
        response = connection.getresponse()
        return response.status, response.getheader("location") or response.read().decode()


class Processes(contextlib.ExitStack):
    """A temporary folder, and processes that are killed at the end."""

    def __enter__(self) -> Self:
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.push(self.print_logs)
        return self

    def print_logs(self, failure, *_):
        for log in sorted(self.folder.glob("*.log")) if failure else []:
            print(f"-- {log.name}", *log.read_text().splitlines()[-20:], sep="\n")

    def start(
        self, name: str, command: Sequence[str | Path], **options: Any
    ) -> subprocess.Popen[bytes]:
        with open(self.folder / f"{name}.log", "a") as log:
            process = subprocess.Popen(command, cwd=self.folder, stdout=log, stderr=log, **options)
        self.callback(process.wait)
        self.callback(process.kill)
        return process


class Replicas:
    """Three replicas that run one command."""

    def __init__(
        self,
        processes: Processes,
        command: Sequence[str | Path],
        variables_of: Callable[[str], dict[str, str]] = lambda name: {},
        cli_program: str | Path = CLI,
    ) -> None:
        self.processes = processes
        self.command = command
        self.cli_program = cli_program
        self.variables_of = variables_of
        kinds = ["members", "clients", "probes", "dashboard", "http"]
        self.ports = {name: {kind: free_port() for kind in kinds} for name in NAMES}
        self.cli("credentials")
        self.replicas: dict[str, subprocess.Popen[bytes]] = {}
        for name in NAMES:
            self.start(name)

    def address(self, name: str, kind: str) -> str:
        return f"127.0.0.1:{self.ports[name][kind]}"

    def client_environment(self, client: str) -> dict[str, str]:
        return {
            "QUORATE_ENDPOINTS": ",".join(self.address(name, "clients") for name in NAMES),
            "QUORATE_CREDENTIALS": f"credentials/{client}.pem",
        }

    def cli(self, *arguments: str) -> str:
        command = [self.cli_program, *arguments]
        environment = self.client_environment("operator")
        return packages.run(*command, cwd=self.processes.folder, env=environment)

    def start(self, name: str) -> None:
        environment = {}
        for kind in "clients", "probes", "dashboard":
            environment[f"QUORATE_LISTEN_{kind.upper()}"] = self.address(name, kind)
        environment.update(
            self.variables_of(name),
            QUORATE_NAME=name,
            QUORATE_DATA_DIR=name,
            QUORATE_ADDRESS=self.address(name, "members"),
            QUORATE_SEEDS=",".join(self.address(seed, "members") for seed in NAMES),
            QUORATE_CREDENTIALS="credentials/members.pem",
        )
        self.replicas[name] = self.processes.start(name, self.command, env=environment)

    def bootstrap(self) -> Self:
        self.cli("bootstrap", "--node", "a", "--timeout", "60")
        self.wait_ready()
        return self

    def wait_ready(self) -> None:
        for name in NAMES:
            eventually(lambda: expect(request(self.ports[name]["probes"], "/ready")[0], 200), 60)

    def kill(self, name: str) -> None:
        self.replicas[name].kill()
        self.replicas[name].wait()

    def restart(self, name: str) -> None:
        self.replicas[name].terminate()
        expect(self.replicas[name].wait(30), 0)
        self.start(name)
        self.wait_ready()


class Prometheus:
    """A Prometheus from conda-forge that scrapes the replicas once a second."""

    def __init__(self, replicas, further_targets=(), labels=None):
        programs = packages.conda_forge(TARGET / "interop/prometheus-server", "prometheus")
        targets = [replicas.address(name, "probes") for name in NAMES] + list(further_targets)
        group = {"targets": targets, "labels": labels or {}}
        config = {
            "global": {"scrape_interval": "1s"},
            "scrape_configs": [{"job_name": "service", "static_configs": [group]}],
        }
        self.port = free_port()
        name = f"prometheus-{self.port}"
        (replicas.processes.folder / f"{name}.yml").write_text(json.dumps(config))
        command = [programs / "prometheus", f"--web.listen-address=127.0.0.1:{self.port}"]
        command += [f"--config.file={name}.yml", f"--storage.tsdb.path={name}"]
        replicas.processes.start(name, command)

    def get(self, path, parameters):
        """Returns the data in a response of the HTTP API."""
        status, body = request(self.port, f"/api/v1/{path}?{urllib.parse.urlencode(parameters)}")
        assert status == 200, f"{parameters} has failed with {status}: {body}"
        return json.loads(body)["data"]

    def series(self, query):
        """Returns the series of a query, each with its labels and its current value."""
        return self.get("query", {"query": query})["result"]

    def values(self, query):
        return [series["value"][1] for series in self.series(query)]
