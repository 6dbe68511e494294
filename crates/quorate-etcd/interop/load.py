#!/usr/bin/env -S python3 -B
"""Loads three members of etcd and of quorate-etcd in turn with load.go, and prints a table.

Run it on a quiet machine with a release build that has the feature `jemalloc`:
cargo build --release -p quorate-etcd --features jemalloc
crates/quorate-etcd/interop/load.py --server target/release/quorate-etcd --seconds 2.5
The members use no TLS, and keep their data in TMPDIR, which must be on a real disk. Takes about
two minutes after the installation. Needs Debian.

Each round is a pair of runs. The last column has the median and the range of the ratios of these
pairs. With --baseline, another build of quorate-etcd replaces etcd, and only gRPC is measured.
With --hashed-keys, the table shows instead how much a hash of that many keys delays puts.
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
    workloads = {"put": "put", "get": "linearizable get"}
    if not arguments.baseline:
        workloads["json-put"] = "put through the JSON gateway"
    for workload, name in workloads.items():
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


def measure_hash(cluster):
    """One caller writes to the member that hashes, so that the puts alone do not fill the cores."""
    def put():
        duration = f"--duration={arguments.seconds}s"
        return json.loads(packages.run(*command(cluster, "put", 1), duration, timeout=120))

    packages.run(*command(cluster, "fill", arguments.hashed_keys), timeout=600)
    hashes = subprocess.Popen(command(cluster, "hash", 1), text=True, stdout=subprocess.PIPE)
    cluster.processes.append(hashes)
    yield "hash without writes, in ms", float(hashes.stdout.readline()) * 1000
    during = put()
    expect(hashes.poll(), None)
    hashes.kill()
    hashes.wait()
    # etcd completes the hash of a client that has left.
    time.sleep(arguments.seconds)
    for name, result in ("put without a hash", put()), ("put during hashes", during):
        yield f"{name}: requests per second", result["per_second"]
        yield f"{name}: p99 in ms", result["p99_ms"]
        yield f"{name}: maximum in ms", result["max_ms"]


def cell(values, digits=1):
    text = lambda value: f"{value:,.0f}" if value >= 100 else f"{value:.{digits}f}"
    spread = f" ({text(min(values))} to {text(max(values))})" if len(values) > 1 else ""
    return text(median(values)) + spread


parser = argument_parser(__doc__)
others = parser.add_mutually_exclusive_group()
others.add_argument("--etcd", type=os.path.abspath, help="default: etcd-server of Debian unstable")
others.add_argument("--baseline", type=os.path.abspath, help="another build of quorate-etcd")
parser.add_argument("--rounds", type=int, default=3, help="the table has their median (default: 3)")
parser.add_argument("--seconds", type=float, default=4, help="of a measurement (default: 4)")
parser.add_argument("--connections", type=int, default=10_000, help="default: 10000")
parser.add_argument("--hashed-keys", type=int, help="measures only the effect of a hash")
arguments = parser.parse_args()
client = packages.go_program_with_etcd(arguments.cache, "load")
other = arguments.baseline or arguments.etcd or packages.newest_etcd(arguments.cache)
_, open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, open_files))

title = "baseline" if arguments.baseline else f"etcd {packages.run(other, '--version').split()[2]}"
columns, rows = [(title, other), ("quorate-etcd", arguments.server)], {}
if arguments.hashed_keys:
    measurements = [measure_hash] * arguments.rounds
else:
    measurements = [measure_requests] * arguments.rounds + [measure_memory]
for number, measure in enumerate(measurements):
    # The order alternates, so that a machine that becomes slower favors neither program.
    for column in (1, 0) if number % 2 else (0, 1):
        label, server = columns[column]
        with Cluster(server, tls=False) as cluster:
            cluster.start({"log-level": "error"})
            for name, value in measure(cluster):
                print(f"{label}: {name}: {value:.1f}", file=sys.stderr)
                rows.setdefault(name, ([], []))[column].append(value)
print(f"| | {title} | quorate-etcd | ratio |")
print("|---|--:|--:|--:|")
for name, (theirs, ours) in rows.items():
    ratios = [our / their for their, our in zip(theirs, ours)]
    print(f"| {name} | {cell(theirs)} | {cell(ours)} | {cell(ratios, digits=2)} |")
