"""Runs members of quorate-etcd, or of etcd, as processes on the loopback interface."""

import argparse
import contextlib
import json
import os
import random
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Container, Iterable
from pathlib import Path
from typing import Any, TypeVar

from packages import HERE, run

TARGET = Path(os.environ.get("CARGO_TARGET_DIR", HERE.parents[2] / "target")).resolve()
ADDRESS, OUTSIDE_ADDRESS = "127.0.0.1", "127.0.0.2"
# Below the range from which Linux takes the ports of outgoing connections.
UNUSED_PORTS = random.sample(range(20000, 32000), 1000)

T = TypeVar("T")


def argument_parser(description):
    """Returns a parser with the options that all checks have."""
    sys.stdout.reconfigure(line_buffering=True)
    parser = argparse.ArgumentParser(description=description,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--server", type=os.path.abspath, default=TARGET / "debug/quorate-etcd",
                        help="quorate-etcd or etcd (default: target/debug/quorate-etcd)")
    parser.add_argument("--cache", type=lambda path: Path(path).resolve(),
                        default=str(TARGET / "interop"),
                        help="for packages (default: target/interop)")
    return parser


def free_port():
    """Returns a port on which no process listens."""
    while True:
        port = UNUSED_PORTS.pop()
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("", port))
            return port


def eventually(check: Callable[[], T], seconds: float = 30) -> T:
    """Retries `check` until it raises no error, and returns its result."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return check()
        except (AssertionError, OSError):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def run_steps(steps: Iterable[Callable[..., object]], *arguments: object) -> None:
    """Calls each step with the arguments, and prints its name and its duration."""
    for step in steps:
        start = time.monotonic()
        step(*arguments)
        print(f"ok {time.monotonic() - start:5.1f}s  {step.__name__.replace('_', ' ')}")


def expect(seen: object, wanted: object) -> None:
    """Fails unless both values are equal."""
    assert seen == wanted, f"wanted {wanted!r}, saw {seen!r}"


def expect_in(part: object, whole: Container[Any]) -> None:
    """Fails unless `whole` contains `part`."""
    assert part in whole, f"wanted {part!r} in {whole!r}"


def expect_error(kind, call):
    """Fails unless `call` raises an error of this kind. Returns the error."""
    try:
        result = call()
    except kind as error:
        return error
    raise AssertionError(f"wanted {kind.__name__}, saw {result!r}")


def http_request(url, body=None, method=None, headers=None, context=None):
    """Sends `body` as JSON, and returns the open response. Fails unless the status is 2xx."""
    no_proxy = urllib.request.ProxyHandler({})
    opener = urllib.request.build_opener(no_proxy, urllib.request.HTTPSHandler(context=context))
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, headers or {}, method=method)
    return opener.open(request, timeout=30)


class Member:
    """The addresses, the data directory and the process of a member."""

    def __init__(self, cluster, name):
        scheme = "https" if cluster.tls else "http"
        port = free_port()
        self.name, self.data_dir, self.process = name, cluster.folder / name, None
        self.client_port, self.client_url = port, f"{scheme}://{ADDRESS}:{port}"
        self.outside_url = f"{scheme}://{OUTSIDE_ADDRESS}:{port}"
        self.peer_url = f"{scheme}://{ADDRESS}:{free_port()}"

    def stop(self):
        """Sends SIGTERM, and returns the exit status."""
        self.process.terminate()
        return self.process.wait(30)

    def kill(self):
        """Ends the process as a crash does."""
        self.process.kill()
        self.process.wait()


class Cluster:
    """Members in a temporary folder. A `with` block ends all their processes."""

    def __init__(self, server, size=3, tls=True):
        self.server, self.tls, self.processes = server, tls, []
        self.is_etcd = "Go Version" in run(server, "--version")
        self.folder = Path(tempfile.mkdtemp(prefix="quorate-interop-"))
        self.members = [Member(self, f"m{number + 1}") for number in range(size)]
        if tls:
            self.make_certificates()

    def __enter__(self):
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # An exception stops the members.
        return self

    def __exit__(self, kind, *_):
        for process in self.processes:
            process.kill()
            process.wait()
        if kind:
            for log in sorted(self.folder.glob("*.log")):
                lines = log.read_text(errors="replace").splitlines()[-15:]
                print(f"-- the end of {log.name}", *lines, sep="\n", file=sys.stderr)
        shutil.rmtree(self.folder)

    def make_certificates(self):
        """Makes the authorities, and certificates for a client and for up to four members."""
        members = [f"m{number}={ADDRESS},{OUTSIDE_ADDRESS}" for number in range(1, 5)]
        run(HERE.parent / "contrib/make-certificates.sh", self.folder / "tls", *members)
        self.authority = self.folder / "tls/ca.pem"

    def certificate(self, name):
        """Returns the paths of a certificate and of its key."""
        return self.folder / f"tls/{name}.pem", self.folder / f"tls/{name}.key"

    def client_flags(self, members=None):
        """Returns the flags with which etcdctl connects to the members."""
        urls = ",".join(member.client_url for member in members or self.members)
        return [f"--endpoints={urls}", *self.tls_flags()]

    def tls_flags(self):
        """Returns the flags of etcdctl for the certificate of a client."""
        if not self.tls:
            return []
        certificate, key = self.certificate("client")
        return [f"--cacert={self.authority}", f"--cert={certificate}", f"--key={key}"]

    def initial_cluster(self):
        """Returns the names and peer URLs of all members."""
        return ",".join(f"{member.name}={member.peer_url}" for member in self.members)

    def settings(self, member):
        """Returns the settings of a member, by the names of their flags."""
        settings = {
            "name": member.name,
            "data-dir": member.data_dir,
            "listen-client-urls": f"{member.client_url},{member.outside_url}",
            "advertise-client-urls": member.client_url,
            "listen-peer-urls": member.peer_url,
            "initial-advertise-peer-urls": member.peer_url,
            "initial-cluster": self.initial_cluster(),
            "initial-cluster-token": "etcd-cluster",
            "initial-cluster-state": "new",
        }
        for prefix in ["", "peer-"] if self.tls else []:
            certificate, key = self.certificate(member.name + ("-peer" if prefix else ""))
            settings[f"{prefix}cert-file"] = certificate
            settings[f"{prefix}key-file"] = key
            settings[f"{prefix}trusted-ca-file"] = self.folder / f"tls/{prefix}ca.pem"
            settings[f"{prefix}client-cert-auth"] = "true"
        return settings

    def spawn(self, command, output, environment=None, directory=None):
        """Starts a process that appends its output to the file `output` in the folder."""
        with open(self.folder / output, "ab") as file:
            process = subprocess.Popen([str(word) for word in command], stdout=file, stderr=file,
                                       stdin=subprocess.DEVNULL, cwd=directory,
                                       env={**os.environ, **(environment or {})})
        self.processes.append(process)
        return process

    def launch(self, member, arguments, environment=None):
        """Starts a member with exactly these arguments and variables."""
        member.process = self.spawn([self.server, *arguments], f"{member.name}.log", environment)

    def start(self, changes=None):
        """Starts all members with flags, and waits until they are healthy."""
        for member in self.members:
            settings = self.settings(member) | (changes or {})
            self.launch(member, [f"--{name}={value}" for name, value in settings.items()])
        self.wait_until_healthy()

    def restore(self, program, file):
        """Creates all members with the command `restore` of a program, and starts them."""
        names = "name data-dir initial-cluster initial-cluster-token initial-advertise-peer-urls"
        for member in self.members:
            flags = [f"--{name}={self.settings(member)[name]}" for name in names.split()]
            expect(self.spawn([*program, "restore", file, *flags], "restore.log").wait(60), 0)
        self.start()

    def http_get(self, member, path):
        """Returns the body of an HTTP response of a member."""
        context = None
        if self.tls:
            context = ssl.create_default_context(cafile=self.authority)
            context.load_cert_chain(*self.certificate("client"))
        with http_request(member.client_url + path, context=context) as response:
            return response.read().decode()

    def wait_until_healthy(self):
        """Waits until each member reports that it is healthy."""

        def check(member):
            if member.process.poll() is not None:
                raise RuntimeError(f"{member.name} exited with {member.process.returncode}")
            expect_in('"health":"true"', self.http_get(member, "/health"))

        for member in self.members:
            eventually(lambda: check(member))
