#!/usr/bin/env -S python3 -B
"""Measures what the library costs the project of the README, in the dev profile.

    benches/load/host_cost.py FOLDER [CLONE]

Builds the project in FOLDER, which must be outside the clone. If FOLDER is new, the first build
starts from nothing. It uses the last commit of CLONE, by default this one. Needs Linux.
"""

import argparse
import os
import re
import shutil
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = '[package]\nname = "scheduler"\nedition = "2024"\n\n'
EDITS = 3
SETTLE_SECONDS = 5
REST_SECONDS = 30


def block(language):
    readme = (ROOT / "README.md").read_text()
    return re.search(rf"^```{language}\b[^\n]*\n(.*?)^```", readme, re.MULTILINE | re.DOTALL)[1]


def cargo(*arguments):
    """Returns the lines that cargo prints."""
    # The second variable lets the project's own crate list its instances.
    environment = dict(os.environ, CARGO_TARGET_DIR="target", RUSTC_BOOTSTRAP="scheduler")
    command = ["cargo", "--quiet", *arguments]
    return subprocess.check_output(command, env=environment, text=True).splitlines()


def build(interval):
    """Builds a leader that writes once per `interval`. Returns the seconds of processor time."""
    program = block("rust")
    assert "from_secs(1)" in program
    Path("src/main.rs").write_text(program.replace("from_secs(1)", f"from_secs({interval})"))
    before = os.times()
    cargo("build")
    after = os.times()
    user = after.children_user - before.children_user
    return user + after.children_system - before.children_system


def usage(process):
    """Returns the seconds of processor time of a process, and the bytes that it has written."""
    threads = (process / "task").glob("*/schedstat")
    nanoseconds = sum(int(thread.read_text().split()[0]) for thread in threads)
    written = re.search(r"^write_bytes: (\d+)", (process / "io").read_text(), re.MULTILINE)
    return nanoseconds / 1e9, int(written[1])


def measure_rest(program):
    with tempfile.TemporaryDirectory(dir=".") as folder:
        environment = dict(os.environ, QUORATE_DEV="true")
        replica = subprocess.Popen(program, cwd=folder, env=environment, stdout=subprocess.PIPE)
        try:
            assert any(b" leads: " in line for line in replica.stdout), "the replica has failed"
            process = Path(f"/proc/{replica.pid}")
            time.sleep(SETTLE_SECONDS)
            seconds_before, bytes_before = usage(process)
            time.sleep(REST_SECONDS)
            seconds_after, bytes_after = usage(process)
            threads = sorted(name.read_text().strip() for name in process.glob("task/*/comm"))
            print(f"threads: {len(threads)}: {', '.join(threads)}")
            print(f"at rest: {(seconds_after - seconds_before) / REST_SECONDS:.2%} of a core")
            print(f"at rest: {(bytes_after - bytes_before) / REST_SECONDS:.0f} bytes written/s")
            files = [file for file in Path(folder).rglob("*") if file.is_file()]
            print(f"directory: {sum(file.stat().st_blocks for file in files) * 512} bytes")
        finally:
            replica.kill()
            replica.wait()


def main():
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("clone", type=Path, nargs="?", default=ROOT)
    options = parser.parse_args()
    clone = options.clone.resolve()
    (options.folder / "src").mkdir(parents=True, exist_ok=True)
    os.chdir(options.folder)
    Path("Cargo.toml").write_text(PACKAGE + block("toml").replace("/PATH/TO/quorate", str(clone)))
    shutil.copy(clone / "Cargo.lock", "Cargo.lock")

    print(f"first build: {build(1):.0f} s of processor time")
    # With an interval of an hour, the program of the last edit is at rest.
    edits = [build(3600 + number) for number in range(EDITS)]
    print(f"edit: {statistics.median(edits):.1f} s of processor time")
    tree = cargo("tree", "--edges=normal,build", "--prefix=none", "--format={p}")
    print(f"crates: {len({tuple(line.split()[:2]) for line in tree}) - 1}")
    program = Path("target/debug/scheduler").resolve()
    subprocess.run(["strip", "-o", "stripped", program], check=True)
    print(f"program: {program.stat().st_size} bytes, stripped {Path('stripped').stat().st_size}")
    measure_rest(program)
    items = cargo("rustc", "--", "-Zprint-mono-items")
    print(f"instances: {sum(item.startswith('MONO_ITEM fn') for item in items)}")


main()
