#!/usr/bin/env -S python3 -B
"""Upgrades three replicas one at a time, while they and their clients run the example of this name.

Each process enqueues and runs jobs, some of which fail, runs schedules, and increments a counter
under a lock. After each change of the cluster, each process must make progress with all of that. A
client of the old build runs to the end, unless the new members refuse its release. The check runs
once for each format in which the old build can begin a cluster.

Each folder has the programs `rolling_upgrade`, `compatibility` and `quorate`. `.ci/check-upgrade`
builds them.
"""

import argparse
import json
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "crates/quorate-etcd/interop"))

from cluster import eventually, expect, expect_in, run_steps
from replicas import NAMES, Processes, Replicas
from upgrade import REFUSAL, is_client_served, newest_format

# The builds are not optimized, and share the machine with other checks.
PATIENCE = 120
# How often each process must complete each kind of work after a change.
PROGRESS = 3


class Event(NamedTuple):
    """A line of the file `events`: a call that has succeeded, or an attempt that has failed."""

    process: str
    kind: str
    subject: str
    detail: str


class Program(NamedTuple):
    build: str
    process: subprocess.Popen[bytes]


class Rollout(Replicas):
    """Replicas of the old build, and the clients."""

    def __init__(self, processes: Processes, builds: dict[str, Path], first_format: int) -> None:
        self.builds = builds
        self.first_format = first_format
        self.build_of = dict.fromkeys(NAMES, "old")
        # The running members and clients, by the name in their events.
        self.running: dict[str, Program] = {}
        (processes.folder / "events").touch()
        super().__init__(processes, [], self.settings, builds["old"] / "quorate")
        self.cli("credentials", "worker")

    def settings(self, name: str) -> dict[str, str]:
        settings = {"QUORATE_STATE_CHECK_INTERVAL": "1s"}
        if self.build_of[name] == "old" and self.first_format < newest_format(self.builds["old"]):
            settings["QUORATE_MAX_FORMAT"] = str(self.first_format)
        return settings

    def start(self, name: str) -> None:
        build = self.build_of[name]
        label = f"{build}-{name}"
        self.command = [self.builds[build] / "rolling_upgrade", "member", build, label]
        super().start(name)
        self.running[label] = Program(build, self.replicas[name])

    def replace(self, name: str, build: str) -> None:
        del self.running[f"{self.build_of[name]}-{name}"]
        self.build_of[name] = build
        self.restart(name)
        self.wait_for_progress()

    def start_client(self, build: str) -> None:
        label = f"{build}-client"
        command = [str(self.builds[build] / "rolling_upgrade"), "client", build, label]
        process = self.processes.start(label, command, env=self.client_environment("worker"))
        self.running[label] = Program(build, process)

    def stop_client(self, build: str) -> None:
        process = self.running.pop(f"{build}-client").process
        process.send_signal(signal.SIGINT)
        expect(process.wait(PATIENCE), 0)

    def ask(self, build: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Runs the CLI of a build."""
        command = [str(self.builds[build] / "quorate"), *arguments, "--timeout", "60"]
        environment = self.client_environment("operator")
        return subprocess.run(command, cwd=self.processes.folder, env=environment, check=False,
                              capture_output=True, text=True)

    def rows(self, build: str, *arguments: str) -> list[dict[str, object]]:
        result = self.ask(build, *arguments, "--json")
        # `status` exits with 1 if there is an alarm, such as a slow disk.
        assert result.returncode in (0, 1) and result.stdout, f"{arguments}: {result.stderr}"
        return [json.loads(line) for line in result.stdout.splitlines()]

    def served_builds(self) -> list[str]:
        """Returns the builds whose clients and CLI work with the new members."""
        return [build for build, folder in self.builds.items() if is_client_served(folder)]

    def expect_format(self, wanted: int) -> None:
        for build in self.served_builds():
            eventually(lambda: expect(self.rows(build, "status")[0]["format"], wanted))

    def events(self) -> list[Event]:
        """Returns the events so far. Fails if a process has ended, or an ack has failed."""
        for label, program in self.running.items():
            if program.process.poll() is not None:
                raise RuntimeError(f"{label} has exited with {program.process.returncode}")
        # The text after the last line end is empty, or still being written.
        lines = (self.processes.folder / "events").read_text().split("\n")[:-1]
        events = [Event(*line.split(" ", 3)) for line in lines]
        if errors := of_kind("error", events):
            raise RuntimeError(f"acks have failed: {errors}")
        return events

    def wait_for_progress(self) -> None:
        """Waits until each process has done each kind of work, and each schedule has run."""
        first = len(self.events())
        now = time.time()

        def check() -> None:
            events = self.events()[first:]
            done = Counter((event.process, event.kind) for event in events)
            for label in self.running:
                for kind in "enqueued", "acked", "counted":
                    assert done[label, kind] >= PROGRESS, f"{label} has {kind} too little: {done}"
            builds = {program.build for program in self.running.values()}
            for build in builds:
                own = [event for event in events if event.process.startswith(build)]
                assert of_kind("failed", own), f"no attempt has failed on the {build} build"
                retries = [event for event in of_kind("acked", own) if int(event.detail) > 1]
                assert retries, f"no retry has succeeded on the {build} build"
            for scope in "both", *builds:
                due = [second for second in due_times(scope, events) if second > now]
                assert len(due) >= PROGRESS, f"the schedule in {scope} has only run at {due}"

        eventually(check, PATIENCE)


def of_kind(kind: str, events: Iterable[Event]) -> list[Event]:
    return [event for event in events if event.kind == kind]


def due_times(scope: str, events: Iterable[Event]) -> list[int]:
    return sorted(int(event.detail) for event in of_kind(f"tick-{scope}", events))


def repeated(items: Iterable[object]) -> list[object]:
    return [item for item, count in Counter(items).items() if count > 1]


def old_members_serve_the_clients_of_both_builds(rollout: Rollout) -> None:
    rollout.bootstrap()
    for build in rollout.builds:
        rollout.start_client(build)
    rollout.wait_for_progress()
    rollout.expect_format(rollout.first_format)
    if "old" not in rollout.served_builds():
        # The guide says to upgrade such a client before the members.
        rollout.stop_client("old")


def upgrade_the_members_one_at_a_time(rollout: Rollout) -> None:
    for name in NAMES:
        rollout.replace(name, "new")
    rollout.expect_format(rollout.first_format)


def roll_one_member_back_and_upgrade_it_again(rollout: Rollout) -> None:
    rollout.replace(NAMES[0], "old")
    rollout.replace(NAMES[0], "new")


def raise_the_format(rollout: Rollout) -> None:
    def raise_it() -> None:
        result = rollout.ask("new", "raise-format", "--yes")
        assert result.returncode == 0, result.stderr
        expect(rollout.rows("new", "status")[0]["format"], newest)

    newest = newest_format(rollout.builds["new"])
    eventually(raise_it, PATIENCE)
    rollout.wait_for_progress()
    rollout.expect_format(newest)


def the_clients_reconnect_in_the_new_format(rollout: Rollout) -> None:
    for name in NAMES:
        rollout.restart(name)
    rollout.wait_for_progress()


def the_old_cli_works_or_shows_a_refusal(rollout: Rollout) -> None:
    for command in "status", "members", "queues", "schedules", "clients", "get counter":
        if "old" in rollout.served_builds():
            rollout.rows("old", *command.split())
        else:
            result = rollout.ask("old", *command.split())
            assert result.returncode != 0, f"{command} has succeeded"
            expect_in(REFUSAL, result.stderr)


def no_job_is_lost_or_acknowledged_twice(rollout: Rollout) -> None:
    enqueued = of_kind("enqueued", rollout.events())
    expect(repeated(event.subject for event in enqueued), [])

    def all_acked() -> dict[str, int]:
        acks = of_kind("acked", rollout.events())
        attempts = {event.subject: int(event.detail) for event in acks}
        expect([event for event in enqueued if event.subject not in attempts], [])
        return attempts

    attempts = eventually(all_acked, PATIENCE)
    expect([event for event in enqueued if attempts[event.subject] <= int(event.detail)], [])
    events = rollout.events()
    acks = of_kind("acked", events) + of_kind("tick-both", events)
    expect(repeated(event.subject for event in acks), [])
    rows = rollout.rows("new", "get", "--prefix", "both/done/")
    stored = {row["key"]: (row["value"], row["version"]) for row in rows}
    expect([ack for ack in acks if stored.get(f"both/done/{ack.subject}") != (ack.process, 1)], [])


def each_due_time_has_one_job(rollout: Rollout) -> None:
    for scope in "both", *rollout.builds:
        seen = due_times(scope, rollout.events())
        # The last jobs can finish out of order, so wait for those that are earlier than them.
        wanted = list(range(seen[0], seen[-1] + 1))
        eventually(lambda: expect(due_times(scope, rollout.events())[: len(wanted)], wanted))
        expect(repeated(due_times(scope, rollout.events())), [])


def no_increment_is_lost_and_the_tokens_rise(rollout: Rollout) -> None:
    # A holder reports its increment before it releases the lock, so the events are in order.
    increments = of_kind("counted", rollout.events())
    expect([int(event.subject) for event in increments], list(range(1, len(increments) + 1)))
    tokens = [int(event.detail) for event in increments]
    expect(tokens, sorted(set(tokens)))
    [counter] = rollout.rows("new", "get", "counter")
    expect(counter["value"], str(counter["version"]))
    assert int(str(counter["value"])) >= len(increments), f"the store has only {counter}"


def the_clients_stop_and_no_state_check_has_failed(rollout: Rollout) -> None:
    for build in rollout.served_builds():
        rollout.stop_client(build)
    for name in NAMES:
        log = (rollout.processes.folder / f"{name}.log").read_text()
        expect([line for line in log.splitlines() if "differ" in line], [])
    print(dict(sorted(Counter(event.kind for event in rollout.events()).items())))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", type=Path, help="the folder of the old build")
    parser.add_argument("new", type=Path, help="the folder of the new build")
    builds = {build: folder.resolve() for build, folder in vars(parser.parse_args()).items()}
    steps = [
        old_members_serve_the_clients_of_both_builds,
        upgrade_the_members_one_at_a_time,
        roll_one_member_back_and_upgrade_it_again,
        raise_the_format,
        the_clients_reconnect_in_the_new_format,
        the_old_cli_works_or_shows_a_refusal,
        no_job_is_lost_or_acknowledged_twice,
        each_due_time_has_one_job,
        no_increment_is_lost_and_the_tokens_rise,
        the_clients_stop_and_no_state_check_has_failed,
    ]
    for first_format in range(newest_format(builds["old"]), 0, -1):
        print(f"a cluster that begins in format {first_format}")
        with Processes() as processes:
            run_steps(steps, Rollout(processes, builds, first_format))


if __name__ == "__main__":
    main()
