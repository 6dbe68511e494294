#!/usr/bin/env -S python3 -B
"""Runs Patroni with three PostgreSQL servers on three members, and kills a member and the primary.

Needs pip and micromamba. PostgreSQL refuses to run as root, so root also needs `unshare` and user
namespaces. Takes about 70 s.
"""

import base64
import contextlib
import json
import os
import sys
import time

import packages
from cluster import (
    ADDRESS,
    Cluster,
    argument_parser,
    eventually,
    expect,
    free_port,
    http_request,
    run_steps,
)

parser = argument_parser(__doc__)
parser.add_argument("--v2", action="store_true", help="use the v2 API, not the JSON gateway")
parser.add_argument("--user", action="store_true",
                    help="turn authentication on, with a user for the keys of Patroni; not with v2")
arguments = parser.parse_args()
POSTGRESQL = packages.conda_forge(arguments.cache / "postgresql", "postgresql==17.6")
REQUIREMENTS = ["patroni[etcd3]==4.1.5", "psycopg2-binary==2.9.13", "psutil==7.2.2"]
LIBRARIES = packages.pypi(arguments.cache / "patroni", *REQUIREMENTS)
sys.path.insert(0, str(LIBRARIES))

import psutil
import psycopg2

# Patroni's shortest TTL of the leader key, in seconds.
TTL = 20
PATIENCE = 180
LOGIN = {"username": "patroni", "password": "patroni"} if arguments.user else {}


class Database:
    """A Patroni process and its PostgreSQL server."""

    def __init__(self, name):
        self.name, self.folder = name, cluster.folder / name
        self.port, self.api = free_port(), f"{ADDRESS}:{free_port()}"
        self.folder.mkdir()
        (self.folder / "patroni.yml").write_text(json.dumps(self.configuration()))

    def configuration(self):
        hosts = [f"{ADDRESS}:{member.client_port}" for member in cluster.members]
        address = f"{ADDRESS}:{self.port}"
        return {
            "scope": "interop",
            "name": self.name,
            "etcd" if arguments.v2 else "etcd3": {"hosts": hosts, **LOGIN},
            "restapi": {"listen": self.api, "connect_address": self.api},
            "watchdog": {"mode": "off"},
            "bootstrap": {
                "dcs": {"ttl": TTL, "loop_wait": 2, "retry_timeout": 9},
                "initdb": ["no-sync", {"auth": "trust"}, {"locale": "C"}],
            },
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "bin_dir": str(POSTGRESQL),
                "data_dir": str(self.folder / "data"),
                "pgpass": str(self.folder / "pgpass"),
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
                "parameters": {"unix_socket_directories": "", "fsync": "off",
                               "dynamic_shared_memory_type": "mmap"},
                "authentication": {"superuser": {"username": "postgres"},
                                   "replication": {"username": "replicator"}},
            },
        }

    def start(self):
        # In the namespace, the process has another id, and can still read the files of root.
        user = ["unshare", "--map-user=65534", "--map-group=65534"] if os.geteuid() == 0 else []
        command = [*user, sys.executable, "-m", "patroni", "patroni.yml"]
        self.process = cluster.spawn(command, f"{self.name}.log", {"PYTHONPATH": str(LIBRARIES)},
                                     directory=self.folder)

    def kill(self):
        """Sends SIGKILL to Patroni and to PostgreSQL, which is not its child."""
        # Each of these processes works in one of two folders that this script has created.
        folders = [str(self.folder.resolve() / name) for name in ("", "data")]
        while found := [process for process in psutil.process_iter(["cwd"])
                        if process.info["cwd"] in folders]:
            for process in found:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
        # A server that is killed leaves a segment of shared memory, which this file names.
        pid_file = self.folder / "data/postmaster.pid"
        with contextlib.suppress(FileNotFoundError, IndexError):
            packages.run("ipcrm", "--shmem-id", pid_file.read_text().splitlines()[6].split()[1])
            pid_file.unlink()

    def status(self):
        with http_request(f"http://{self.api}/patroni") as response:
            return json.load(response)

    def sql(self, statement):
        """Runs a statement, and returns the first column of its result."""
        try:
            with contextlib.closing(psycopg2.connect(host=ADDRESS, port=self.port, user="postgres",
                                                     connect_timeout=30)) as connection:
                connection.autocommit = True
                cursor = connection.cursor()
                cursor.execute(statement)
                return [row[0] for row in cursor] if cursor.description else None
        except psycopg2.Error as error:
            raise AssertionError(f"{self.name}: {statement}: {error}") from None

    def members_in_use(self):
        """Returns the members to which Patroni has connections."""
        connections = psutil.Process(self.process.pid).net_connections()
        ports = {connection.raddr.port for connection in connections if connection.raddr}
        return [member for member in cluster.members if member.client_port in ports]


def wait_for_primary(running):
    """Waits until one database is the primary and the others stream from it. Returns it."""

    def check():
        states = [database.status() for database in running]
        roles = [state.get("replication_state", state.get("role")) for state in states]
        expect(sorted(map(str, roles)), ["primary"] + ["streaming"] * (len(running) - 1))
        primary = running[roles.index("primary")]
        expect(primary.sql("SELECT count(*) FROM pg_stat_replication"), [len(running) - 1])
        return primary

    return eventually(check, PATIENCE)


def expect_rows(running, rows):
    for database in running:
        eventually(lambda: expect(database.sql("SELECT * FROM log ORDER BY 1"), rows), PATIENCE)


def post(member, path, request, headers=None):
    with http_request(f"{member.client_url}/v3/{path}", request, headers=headers) as response:
        return json.load(response)


def call(member, path, **request):
    """Makes a call of the Maintenance service, which needs root if authentication is on."""
    root = {"name": "root", "password": "root"}
    headers = LOGIN and {"Authorization": post(member, "auth/authenticate", root)["token"]}
    return post(member, f"maintenance/{path}", request, headers)


def enable_authentication(member):
    for name in "root", "patroni":
        post(member, "auth/user/add", {"name": name, "password": name})
        post(member, "auth/role/add", {"name": name})
        post(member, "auth/user/grant", {"user": name, "role": name})
    key, end = (base64.b64encode(key).decode() for key in (b"/service/", b"/service0"))
    permission = {"permType": "READWRITE", "key": key, "range_end": end}
    post(member, "auth/role/grant", {"name": "patroni", "perm": permission})
    post(member, "auth/enable", {})


def make_leader(member):
    ids = {call(other, "status")["header"]["member_id"]: other for other in cluster.members}
    status = call(member, "status")
    assert status.get("leader") in ids, "there is no leader"
    own_id = status["header"]["member_id"]
    if status["leader"] != own_id:
        call(ids[status["leader"]], "transfer-leadership", targetID=own_id)
    expect(call(member, "status").get("leader"), own_id)


def one_primary_and_two_replicas():
    for database in databases:
        database.start()
    wait_for_primary(databases).sql("CREATE TABLE log AS SELECT 1")
    expect_rows(databases, [1])


def no_failover_after_sigkill_of_the_leader_of_the_members():
    primary = wait_for_primary(databases)
    state = lambda: [primary.status().get(field) for field in
                     ("role", "timeline", "postmaster_start_time", "cluster_unlocked")]
    before = state()
    # The worst case: the primary loses its connection, and the members their leader.
    leader = primary.members_in_use()[0]
    eventually(lambda: make_leader(leader))
    leader.kill()
    end = time.monotonic() + 1.5 * TTL
    while time.monotonic() < end:
        expect(state(), before)
        time.sleep(0.5)
    expect(wait_for_primary(databases).name, primary.name)
    primary.sql("INSERT INTO log VALUES (2)")
    expect_rows(databases, [1, 2])


def failover_after_sigkill_of_the_primary():
    old = wait_for_primary(databases)
    old.kill()
    rest = [database for database in databases if database is not old]
    wait_for_primary(rest).sql("INSERT INTO log VALUES (3)")
    expect_rows(rest, [1, 2, 3])


with Cluster(arguments.server, tls=False) as cluster, contextlib.ExitStack() as cleanup:
    cluster.start({"enable-v2": "true"} if arguments.v2 else {})
    if arguments.user:
        enable_authentication(cluster.members[0])
    databases = [Database(f"pg{number}") for number in (1, 2, 3)]
    for database in databases:
        cleanup.callback(database.kill)
    run_steps([one_primary_and_two_replicas, no_failover_after_sigkill_of_the_leader_of_the_members,
               failover_after_sigkill_of_the_primary])
