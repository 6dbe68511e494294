#!/usr/bin/env -S python3 -B
"""Counts the instructions and allocations of a put, a get, a lock and a job in two commits.

    benches/load/instructions.py BEFORE [AFTER]

A count varies far less than a rate, but does not show cache misses, system calls or waiting. It
includes the callers and all members. Needs git, cargo and valgrind. The table omits a workload that
one of the commits does not have.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
# The workload, the members, the callers, and the seconds. Puts run long enough for compactions.
CASES = [("put", 1, 1024, 30), ("put", 3, 1024, 60)]
WORKLOADS = ["put", "get-lin", "lock-cycle", "jobs"]
CASES += [(workload, 3, callers, 5) for workload in WORKLOADS for callers in (1, 64)]
# A call of the allocator in the output of callgrind. Growing an allocation counts too.
ALLOCATOR_CALL = r"^cfn=(?:malloc|calloc|realloc|posix_memalign)\ncalls=(\d+)"


def output(*command, **options):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, **options).stdout


def build(commit):
    """Returns the load program of a commit. Builds each commit once."""
    commit = output("git", "rev-parse", "--verify", f"{commit}^{{commit}}", cwd=ROOT).decode()
    program = TARGET / "instructions" / commit.strip()
    if not program.exists():
        with tempfile.TemporaryDirectory() as source:
            archive = output("git", "archive", program.name, cwd=ROOT)
            output("tar", "-xm", "-C", source, input=archive)
            cargo = ["cargo", "build", "--release", "--locked", "--target-dir", TARGET]
            output(*cargo, "--package", "quorate-load", "--bin", "load", cwd=source)
        program.parent.mkdir(exist_ok=True)
        shutil.copy(TARGET / "release/load", program)
    return program


def run(program, workload, members, callers, seconds):
    """Returns the instructions and the allocations of a whole run, and its measured operations."""
    with tempfile.TemporaryDirectory() as folder:
        counts = Path(folder, "counts")
        valgrind = "valgrind -q --tool=callgrind --fair-sched=yes --compress-strings=no".split()
        options = f"--members {members} --concurrency {callers} --seconds {seconds} --warm 0"
        # With the default timers, a member that valgrind slows down would lose its leadership.
        options += " --keys 10000 --heartbeat-ms 500 --election-ms 5000 --job-loads steady"
        command = [program, workload, *options.split(), "--dir", folder]
        result = json.loads(output(*valgrind, f"--callgrind-out-file={counts}", *command))
        profile = counts.read_text()
    instructions = int(re.search(r"^totals: (\d+)", profile, re.MULTILINE)[1])
    allocations = sum(map(int, re.findall(ALLOCATOR_CALL, profile, re.MULTILINE)))
    return instructions, allocations, result["ops"]


def count(program, *case):
    """Returns the instructions and the allocations of one operation.

    A short run cancels out the start and the end.
    """
    *short, few = run(program, *case[:-1], 0.5)
    *long, many = run(program, *case)
    return [(total - base) / (many - few) for total, base in zip(long, short)]


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("before")
    parser.add_argument("after", nargs="?", default="HEAD")
    arguments = parser.parse_args()
    programs = [build(arguments.before), build(arguments.after)]
    print(f"| workload | members | callers | | {arguments.before} | {arguments.after} | ratio |")
    print("|---|--:|--:|---|--:|--:|--:|")
    for case in CASES:
        if any(case[0] not in output(program, "--help").decode().split() for program in programs):
            continue
        name = " | ".join(map(str, case[:3]))
        counts = (count(program, *case) for program in programs)
        for unit, before, after in zip(["instructions", "allocations"], *counts):
            figures = f"{before:,.1f} | {after:,.1f} | {after / before:.2f}"
            print(f"| {name} | {unit} | {figures} |", flush=True)


if __name__ == "__main__":
    main()
