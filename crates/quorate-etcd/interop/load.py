#!/usr/bin/env -S python3 -B
"""Loads three members of etcd 3.5 and of quorate-etcd in turn with load.go, and prints a table.

Run it on a quiet machine with a release build: load.py --server target/release/quorate-etcd
The members use no TLS, and keep their data in TMPDIR, which must be on a real disk. Takes about
two minutes after the installation. Needs Debian, and shares its Go with kubernetes.py.
"""

import json
import os
import re
import resource
import subprocess
import sys
import time
from pathlib import Path
from statistics import median

import packages
from cluster import Cluster, argument_parser, expect


def command(cluster, workload, count):
    addresses = ",".join(member.client_url.removeprefix("http://") for member in cluster.members)
    return [client, f"--endpoints={addresses}", f"--workload={workload}", f"--count={count}"]


def resident_mib(cluster):
    """Returns the resident memory of all members together."""
    files = [Path(f"/proc/{member.process.pid}/status") for member in cluster.members]
    return sum(int(re.search(r"VmRSS:\s*(\d+)", file.read_text())[1]) for file in files) / 1024


def measure_requests(cluster):
    for workload, name in ("put", "put"), ("get", "linearizable get"):
        duration = f"--duration={arguments.seconds}s"
        result = json.loads(packages.run(*command(cluster, workload, 64), duration, timeout=120))
        yield f"{name}, 64 callers: requests per second", result["per_second"]
        yield f"{name}, 64 callers: p99 in ms", result["p99_ms"]


def measure_memory(cluster):
    yield "memory of three members without clients, in MiB", resident_mib(cluster)
    process = subprocess.Popen(command(cluster, "idle", arguments.connections), text=True,
                               stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    cluster.processes.append(process)
    expect(process.stdout.readline(), "watching\n")
    time.sleep(arguments.seconds)
    yield f"with {arguments.connections:,} idle connections and watches", resident_mib(cluster)
    process.stdin.close()
    expect(process.wait(120), 0)


def cell(values):
    text = lambda value: f"{value:,.0f}" if value >= 100 else f"{value:.1f}"
    spread = f" ({text(min(values))} to {text(max(values))})" if len(values) > 1 else ""
    return text(median(values)) + spread


parser = argument_parser(__doc__)
parser.add_argument("--etcd", type=os.path.abspath, help="default: etcd-server of Debian 13")
parser.add_argument("--rounds", type=int, default=3, help="the table has their median (default: 3)")
parser.add_argument("--seconds", type=float, default=4, help="of a measurement (default: 4)")
parser.add_argument("--connections", type=int, default=10_000, help="default: 10000")
arguments = parser.parse_args()
client = packages.go_program(arguments.cache, "load")
etcd = arguments.etcd or (
    packages.debian(arguments.cache / "etcd-server", "trixie", ["etcd-server"]) / "usr/bin/etcd")
_, open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, open_files))

rows = {}
for measure in [measure_requests] * arguments.rounds + [measure_memory]:
    for column, server in enumerate([etcd, arguments.server]):
        with Cluster(server, tls=False) as cluster:
            cluster.start({"log-level": "error"})
            for name, value in measure(cluster):
                print(f"{Path(server).name}: {name}: {value:.1f}", file=sys.stderr)
                rows.setdefault(name, ([], []))[column].append(value)
print(f"| | etcd {packages.run(etcd, '--version').split()[2]} | quorate-etcd | ratio |")
print("|---|--:|--:|--:|")
for name, (theirs, ours) in rows.items():
    print(f"| {name} | {cell(theirs)} | {cell(ours)} | {median(ours) / median(theirs):.2f} |")
