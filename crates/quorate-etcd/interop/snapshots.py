#!/usr/bin/env -S python3 -B
"""Moves data between quorate-etcd and real etcds by snapshots, in both directions.

It uses etcd 3.4.23 and 3.5.16 of Debian 12 and 13. With `--server` set to an etcd, it checks the
steps that etcd has too. Needs Debian. Stops at the first output that is wrong.
"""

import json
import shutil
import subprocess

import packages
from cluster import Cluster, argument_parser, eventually, expect, expect_in, run_steps

FAST = {"heartbeat-interval": 50, "election-timeout": 500}
RESTORE_FLAGS = "name data-dir initial-cluster initial-advertise-peer-urls".split()
SKIPPED = 10**12


class Release:
    """The programs of one version of etcd."""

    def __init__(self, version, etcd, etcdctl):
        self.version, self.etcd, self.etcdctl = version, etcd, etcdctl
        self.etcdutl = etcd.with_name("etcdutl")

    def command(self, cluster, line):
        return [self.etcdctl, *cluster.client_flags(cluster.members[:1]), *line.split()]

    def ctl(self, cluster, line, stdin=""):
        """Runs etcdctl, which must succeed, and returns its output."""
        done = subprocess.run(self.command(cluster, line), input=stdin, text=True, timeout=60,
                              capture_output=True, check=False)
        assert done.returncode == 0, f"etcdctl {line}: {done.stderr}"
        return done.stdout

    def read(self, cluster, flags=""):
        """Returns the revision and all keys."""
        response = json.loads(self.ctl(cluster, f"get a --from-key -w json {flags}"))
        return response["header"]["revision"], response["kvs"]

    def hash(self, cluster, flags):
        """Returns the hash of the keys."""
        return json.loads(self.ctl(cluster, f"endpoint hashkv -w json {flags}"))[0]["HashKV"]["hash"]

    def leases(self, cluster):
        """Returns the granted TTL and the keys of each lease."""
        ids = self.ctl(cluster, "lease list").split()[3:]
        found = [json.loads(self.ctl(cluster, f"lease timetolive {id} --keys -w json"))
                 for id in ids]
        return {lease["id"]: (lease["granted-ttl"], lease["keys"]) for lease in found}

    def events(self, cluster, first):
        """Returns the events from the revision `first` up to the current one."""
        last, events = self.read(cluster)[0], []
        command = self.command(cluster, f"watch a zz --rev={first} -w json")
        with subprocess.Popen(["timeout", "60", *command], stdout=subprocess.PIPE) as watch:
            while not events or events[-1]["kv"]["mod_revision"] < last:
                events += json.loads(watch.stdout.readline())["Events"]
            watch.terminate()
        return events

    def fill(self, cluster, is_large=True):
        """Writes seven revisions with a deletion, a lease and a compaction, and optionally more."""
        lease = self.ctl(cluster, "lease grant 600").split()[1]
        for line in ["put a 1", "put a 2", "put gone 1", "del gone",
                     f"put leased 1 --lease={lease}", "put z 1", "compaction 3 --physical"]:
            self.ctl(cluster, line)
        if is_large:
            # 240 leaves need two levels of branches. The keys of a revision are not in order.
            for batch in "ab":
                puts = "".join(f"put k{batch}{120 - n} {'v' * 3900}\n" for n in range(120))
                self.ctl(cluster, "txn", f"\n{puts}\n\n")
            self.ctl(cluster, "put large", "v" * 100_000)
            self.ctl(cluster, "del ka1 --prefix")

    def save(self, cluster, login=""):
        file = cluster.folder / "snapshot.db"
        self.ctl(cluster, f"{login} snapshot save {file}")
        return file

    def restore(self, cluster, file, more=(), program=None):
        """Creates the directories of all members, by default with the restore of etcd."""
        for member in cluster.members:
            flags = [f"--{name}={cluster.settings(member)[name]}" for name in RESTORE_FLAGS]
            command = [*(program or [self.etcdctl, "snapshot"]), "restore", file, *flags, *more]
            expect(cluster.spawn(command, "restore.log").wait(60), 0)


def started(server):
    cluster = Cluster(server, size=1, tls=False)
    try:
        cluster.start(FAST)
    except BaseException:
        with cluster:
            raise
    return cluster


def etcd_continues_our_snapshot_and_we_continue_its(server, release):
    with started(server) as ours, Cluster(release.etcd, size=1, tls=False) as etcd:
        release.fill(ours)
        file = release.save(ours)
        status = json.loads(release.ctl(ours, f"snapshot status {file} -w json"))
        expect((status["revision"], status["totalSize"]), (11, file.stat().st_size - 32))
        release.restore(etcd, file)
        etcd.start(FAST)
        for flags in "", "--rev=3", "--rev=4", "--rev=9":
            expect(release.read(etcd, flags), release.read(ours, flags))
        for flags in "", "--rev=4", "--rev=9":
            expect(release.hash(etcd, flags), release.hash(ours, flags))
        expect(release.events(etcd, 3), release.events(ours, 3))
        expect(release.leases(etcd), release.leases(ours))
        older = subprocess.run(release.command(etcd, "get a --rev=2"), capture_output=True,
                               check=False)
        expect_in(b"has been compacted", older.stderr)

        # etcd changes the trees that we have written, and outdates what we know about the lease.
        release.ctl(etcd, f"lease revoke {next(iter(release.leases(etcd))):x}")
        release.ctl(etcd, "del k --prefix")
        release.ctl(etcd, "compaction 13 --physical")
        with Cluster(server, size=1, tls=False) as back:
            file = release.save(etcd)
            release.ctl(etcd, f"snapshot status {file}")
            release.restore(back, file, program=None if back.is_etcd else [server])
            back.start(FAST)
            revision, kvs = release.read(etcd)
            expect_restored(release, back, revision, kvs)
            expect(release.leases(back), {})


def expect_restored(release: Release, cluster: Cluster, revision: int, kvs: object) -> int:
    """Checks the data of a restore, and returns its revision. Only etcd keeps the revision."""
    found: int
    found, found_kvs = release.read(cluster)
    expect(found_kvs, kvs)
    expect(found == revision if cluster.is_etcd else found > revision + SKIPPED, True)
    return found


def three_directories_of_its_restore_start_as_they_are(server, release):
    with started(release.etcd) as etcd, Cluster(server, tls=False) as ours:
        release.fill(etcd)
        release.restore(ours, release.save(etcd))
        # As in the guide of etcd, the start has none of the initial flags.
        for member in ours.members:
            settings = ours.settings(member) | FAST
            ours.launch(member, [f"--{name}={value}" for name, value in settings.items()
                                 if not name.startswith("initial-")])
        ours.wait_until_healthy()
        expect(release.read(ours)[1], release.read(etcd)[1])
        expect(release.leases(ours), release.leases(etcd))
        eventually(lambda: expect(release.ctl(ours, "member list").count(", started, m"), 3))

        used = etcd.members[0]
        used.kill()
        if not ours.is_etcd:
            expect(etcd.spawn([server, f"--data-dir={used.data_dir}"], "used.log").wait(60), 1)
            expect_in("an etcd has used", (etcd.folder / "used.log").read_text())


def its_restore_of_our_snapshot_starts_with_a_wal_dir(server, release):
    with started(server) as old, Cluster(server, size=1, tls=False) as new:
        release.fill(old, is_large=False)
        bump, wal = 0 if release.version == "3.4" else 1000, new.folder / "log"
        flags = [f"--bump-revision={bump}", "--mark-compacted"] if bump else []
        # Version 3.4 has no etcdutl, and cannot bump the revision.
        program = [release.etcdutl, "snapshot"] if bump else None
        release.restore(new, release.save(old), [f"--wal-dir={wal}", *flags], program)
        new.start(FAST | {"wal-dir": wal})
        expect_restored(release, new, 7 + bump, release.read(old)[1])
        if not new.is_etcd:
            # The revision is now that of a compaction, and no version has it.
            with Cluster(release.etcd, size=1, tls=False) as etcd:
                release.restore(etcd, release.save(new))
                etcd.start(FAST)
                expect(release.read(etcd), release.read(new))


def the_backup_command_of_v2_leaves_our_files_alone(server, release):
    with started(server) as ours:
        release.fill(ours, is_large=False)
        member, before = ours.members[0], release.read(ours)
        # It fails, because it cannot read the log. Installers run it before each change.
        command = [release.etcdctl, "backup", f"--data-dir={member.data_dir}",
                   f"--backup-dir={ours.folder}/backup"]
        ours.spawn(command, "backup.log", {"ETCDCTL_API": "2"}).wait(60)
        member.kill()
        ours.start(FAST)
        expect(release.read(ours), before)


def users_and_roles_move_in_both_directions(server, release):
    def add_user(cluster, name, login):
        for line in [f"user add {name}:{name}", f"role add {name}", f"user grant-role {name} {name}",
                     f"role grant-permission {name} readwrite {name}/ --prefix"]:
            release.ctl(cluster, f"{login} {line}")

    def check_user(cluster, name):
        release.ctl(cluster, f"--user={name}:{name} --dial-timeout=30s put {name}/a 1")
        for login, text in [(f"--user={name}:{name}", b"permission denied"),
                            (f"--user={name}:wrong", b"invalid user ID or password"),
                            ("", b"user name is empty")]:
            command = release.command(cluster, f"{login} --dial-timeout=30s put other 1")
            expect_in(text, subprocess.run(command, capture_output=True, check=False).stderr)

    root, cheap = "--user=root:root --dial-timeout=30s", FAST | {"bcrypt-cost": 4}
    with (Cluster(release.etcd, size=1, tls=False) as etcd, Cluster(server, 1, False) as ours,
          Cluster(release.etcd, size=1, tls=False) as back):
        etcd.start(cheap)
        add_user(etcd, "root", "")
        add_user(etcd, "theirs", "")
        release.ctl(etcd, "auth enable")
        release.restore(ours, release.save(etcd, root), program=None if ours.is_etcd else [server])
        ours.start(cheap)
        check_user(ours, "theirs")
        add_user(ours, "ours", root)
        release.restore(back, release.save(ours, root))
        back.start(cheap)
        check_user(back, "theirs")
        check_user(back, "ours")


def write_corpus(folder, releases):
    """Writes the samples that the tests and the fuzz target read."""
    for release in releases:
        with started(release.etcd) as etcd:
            shutil.copy(release.save(etcd), folder / f"{release.version}-empty")
            release.fill(etcd, is_large=False)
            shutil.copy(release.save(etcd), folder / release.version)
            if release.version == "3.4":
                continue
            packages.run(release.etcdutl, "snapshot", "restore", release.save(etcd),
                         f"--data-dir={etcd.folder}/new", "--bump-revision=1000",
                         "--mark-compacted")
            shutil.copy(etcd.folder / "new/member/snap/db", folder / "3.5-bumped")
            for line in "user add root:root", "user grant-role root root", "auth enable":
                release.ctl(etcd, line)
            release.ctl(etcd, f"--user=root:root snapshot save {folder / '3.5-auth'}")


STEPS = [
    etcd_continues_our_snapshot_and_we_continue_its,
    three_directories_of_its_restore_start_as_they_are,
    its_restore_of_our_snapshot_starts_with_a_wal_dir,
    the_backup_command_of_v2_leaves_our_files_alone,
    users_and_roles_move_in_both_directions,
]


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--corpus", action="store_true", help="only write the fuzz corpus")
    arguments = parser.parse_args()
    cache = arguments.cache
    releases = [Release("3.4", packages.etcd_3_4(cache), packages.etcdctl_3_4(cache)),
                Release("3.5", *[packages.etcd_3_5(cache, it) for it in ["etcd", "etcdctl"]])]
    if arguments.corpus:
        return write_corpus(packages.HERE.parents[2] / "fuzz/corpus/etcd_database", releases)
    for release in releases:
        run_steps(STEPS, arguments.server, release)
        print(f"etcd {release.version}: {len(STEPS)} steps passed")


if __name__ == "__main__":
    main()
