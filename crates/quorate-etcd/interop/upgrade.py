#!/usr/bin/env -S python3 -B
"""Upgrades three members one at a time, while a writer uses each of them.

The rollout has default settings and must keep the format, and one member then returns to the old build.
After its second upgrade, `--min-format` must raise a new format, and the old build must then refuse
a directory. No acknowledged write and no lease may be lost, and no state check may fail. Finally, the
new build restores a backup of the old build in each format, and each build serves the other's client,
except that a client of the first release must show a refusal.

Each folder has the programs `quorate-etcd` and `compatibility`. `.ci/check-upgrade` builds them.
"""

import argparse
import base64
import http.client
import itertools
import json
import ssl
import subprocess
import threading
from pathlib import Path

from cluster import (
    ADDRESS,
    Cluster,
    eventually,
    expect,
    expect_error,
    expect_in,
    free_port,
    http_request,
    run_steps,
)
from packages import run

# A step takes at least 2 s, so it contains a state check.
WRITES_PER_STEP = 100
STATE_CHECKS = {"corrupt-check-time": "1s"}
RAISED = "the cluster format has risen"
REFUSAL = "the client is too old"


def encoded(text):
    return base64.b64encode(text.encode()).decode()


class Upgrade:
    """A cluster of the old build, and its writers."""

    def __init__(self, cluster, old, new):
        self.cluster = cluster
        self.old = old
        self.new = new
        self.tls = ssl.create_default_context(cafile=cluster.authority)
        self.tls.load_cert_chain(*cluster.certificate("client"))
        self.lease = self.call(cluster.members[0], "lease/grant", TTL=3600)["ID"]
        self.acknowledged = {member: [] for member in cluster.members}
        self.stop = threading.Event()
        self.writers = [threading.Thread(target=self.write, args=[member], daemon=True)
                        for member in cluster.members]
        for writer in self.writers:
            writer.start()
        self.wait_for_writes()

    def call(self, member, path, **request):
        with http_request(f"{member.client_url}/v3/{path}", request, context=self.tls) as response:
            return json.load(response)

    def write(self, member):
        """Puts new keys with the lease, so that its loss would delete them."""
        for number in itertools.count():
            if self.stop.wait(0.02):
                return
            key = encoded(f"{member.name}/{number}")
            try:
                self.call(member, "kv/put", key=key, value=key, lease=self.lease)
            except (OSError, http.client.HTTPException):
                continue  # The member is restarting.
            self.acknowledged[member].append(key)

    def wait_for_writes(self):
        """Waits until each member has acknowledged more writes."""
        wanted = {member: len(keys) + WRITES_PER_STEP for member, keys in self.acknowledged.items()}

        def check():
            for member, keys in self.acknowledged.items():
                assert len(keys) >= wanted[member], f"{member.name} takes no writes"

        eventually(check)

    def launch(self, member, build, *flags):
        self.cluster.server = build / "quorate-etcd"
        settings = self.cluster.settings(member) | STATE_CHECKS
        arguments = [f"--{name}={value}" for name, value in settings.items()]
        self.cluster.launch(member, [*arguments, *flags])

    def replace(self, member, build, *flags):
        expect(member.stop(), 0)
        self.launch(member, build, *flags)
        self.cluster.wait_until_healthy()
        self.wait_for_writes()

    def wait_for_format(self, build):
        """Waits until all members have the newest format of a build, and a snapshot in it."""

        def check(member):
            lines = self.cluster.http_get(member, "/metrics").splitlines()
            formats = [float(line.split()[-1]) for line in lines if line.startswith("quorate_format{")]
            expect(max(formats, default=None), newest_format(build))
            log = (self.cluster.folder / f"{member.name}.log").read_text()
            before, raised, after = log.rpartition(RAISED)
            # A member that joins learns the format from a snapshot.
            if raised and "installed a snapshot" not in before.splitlines()[-2]:
                expect_in("saved a snapshot", after)

        for member in self.cluster.members:
            eventually(lambda: check(member))
        self.wait_for_writes()


def newest_format(build: Path) -> int:
    return int(run(build / "compatibility", "format"))


def is_client_served(build: Path) -> bool:
    """Returns whether new members serve the clients and the CLI of a build."""
    return newest_format(build) >= 2


def upgrade_all_members_and_keep_the_format(upgrade):
    upgrade.wait_for_format(upgrade.old)
    for member in upgrade.cluster.members:
        upgrade.replace(member, upgrade.new)
    upgrade.wait_for_format(upgrade.old)


def roll_one_member_back(upgrade):
    upgrade.replace(upgrade.cluster.members[0], upgrade.old)
    upgrade.wait_for_format(upgrade.old)


def upgrade_it_again_and_raise_the_format(upgrade):
    flag = f"--min-format={newest_format(upgrade.new)}"
    upgrade.replace(upgrade.cluster.members[0], upgrade.new, flag)
    upgrade.wait_for_format(upgrade.new)


def no_write_and_no_lease_is_lost(upgrade):
    upgrade.stop.set()
    for writer in upgrade.writers:
        writer.join()
    acknowledged = set(itertools.chain(*upgrade.acknowledged.values()))
    for member in upgrade.cluster.members:
        stored = upgrade.call(member, "kv/range", key=encoded("m"), range_end=encoded("n"))["kvs"]
        intact = {kv["key"] for kv in stored if kv["value"] == kv["key"] and kv["version"] == "1"}
        expect(acknowledged - intact, set())
        assert int(upgrade.call(member, "lease/timetolive", ID=upgrade.lease)["TTL"]) > 0


def no_state_check_has_failed(upgrade):
    for member in upgrade.cluster.members:
        log = (upgrade.cluster.folder / f"{member.name}.log").read_text()
        expect([line for line in log.splitlines() if "differ" in line], [])


def an_old_backup_opens_and_clients_work_or_are_refused(upgrade):
    folder = upgrade.cluster.folder
    backup = folder / "backup"
    run(upgrade.old / "compatibility", "backup", folder / "source", backup, timeout=60)

    def check(name, server, client, *max_format):
        address = f"{ADDRESS}:{free_port()}"
        serve = [server / "compatibility", "serve", folder / name, backup, address, *max_format]
        upgrade.cluster.spawn(serve, f"{name}.log")
        eventually(lambda: expect_in("serving", (folder / f"{name}.log").read_text()))
        command = [client / "compatibility", "client", address]
        if is_client_served(client):
            run(*command, timeout=60)
        else:
            error = expect_error(subprocess.CalledProcessError,
                                 lambda: run(*command, stderr=subprocess.PIPE, timeout=60))
            expect_in(REFUSAL, error.stderr)

    check("old-client", upgrade.new, upgrade.old)
    check("old-client-old-format", upgrade.new, upgrade.old, newest_format(upgrade.old))
    check("new-client", upgrade.old, upgrade.new)


def the_old_build_refuses_a_directory(upgrade):
    member = upgrade.cluster.members[0]
    log = upgrade.cluster.folder / f"{member.name}.log"
    expect(member.stop(), 0)
    log.unlink()
    upgrade.launch(member, upgrade.old)
    assert member.process.wait(30) != 0
    expect_in(f"format {newest_format(upgrade.new)}", log.read_text())


def main():
    parser = argparse.ArgumentParser(description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", type=Path, help="the folder of the old build")
    parser.add_argument("new", type=Path, help="the folder of the new build")
    builds = parser.parse_args()
    if newest_format(builds.new) < newest_format(builds.old):
        parser.error("the new build has an older format than the old build")
    steps = [upgrade_all_members_and_keep_the_format, roll_one_member_back,
             upgrade_it_again_and_raise_the_format, no_write_and_no_lease_is_lost,
             no_state_check_has_failed, an_old_backup_opens_and_clients_work_or_are_refused]
    if newest_format(builds.new) > newest_format(builds.old):
        steps.append(the_old_build_refuses_a_directory)
    with Cluster(builds.old / "quorate-etcd") as cluster:
        cluster.start(STATE_CHECKS)
        run_steps(steps, Upgrade(cluster, builds.old, builds.new))


if __name__ == "__main__":
    main()
