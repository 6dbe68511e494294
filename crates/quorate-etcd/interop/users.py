#!/usr/bin/env -S python3 -B
"""Runs `etcdctl user`, `role` and `auth` against three members with mutual TLS.

It runs once with etcdctl 3.4.23 and simple tokens, and once with 3.5.16 and JWT. With `--server`
set to an etcd 3.5, it checks the steps that etcd has too. Needs Debian and openssl.
"""

import re
import subprocess

import packages
from cluster import Cluster, argument_parser, eventually, expect, expect_in, run_steps

DENIED = "etcdserver: permission denied"


class Administration:
    """A cluster and an etcdctl. Each step continues where the previous one ended."""

    def __init__(self, cluster, etcdctl, version):
        self.cluster, self.etcdctl, self.version = cluster, etcdctl, version

    def command(self, user, line):
        """Returns the command of a user whose password is its name, or of the certificate."""
        login = [f"--user={user if ':' in user else f'{user}:{user}'}"] if user else []
        timeouts = ["--dial-timeout=30s", "--command-timeout=30s"]
        return [self.etcdctl, *self.cluster.client_flags(), *timeouts, *login, *line.split()]

    def attempt(self, user, line, stdin=""):
        done = subprocess.run(self.command(user, line), input=stdin, text=True, timeout=100,
                              stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
        return done.returncode, re.sub(r'(?m)^\{"level".*\n', "", done.stdout)

    def check(self, user, line, words=None, stdin=""):
        """Checks that etcdctl succeeds, and prints exactly these words."""
        status, output = self.attempt(user, line, stdin)
        assert status == 0, f"etcdctl {line}: {output}"
        if words is not None:
            expect(output.split(), words.split())
        return output

    def check_error(self, user, line, text, stdin=""):
        status, output = self.attempt(user, line, stdin)
        assert status != 0, f"etcdctl {line} succeeded: {output}"
        expect_in(text, output)

    def add_users_and_roles(self):
        self.check_error("", "auth enable", "root user does not exist")
        self.check("", "user add root:root", "User root created")
        self.check("", "user add app --interactive=false", "User app created", stdin="app\n")
        self.check("", "user add client --no-password", "User client created")
        self.check_error("", "user add app:other", "user name already exists")
        self.check("", "role add app", "Role app created")
        for permission in "readwrite app/ --prefix", "read shared", "write x z":
            self.check("", f"role grant-permission app {permission}", "Role app updated")
        self.check("", "user grant-role app app", "Role app is granted to user app")
        self.check_error("", "user grant-role app none", "role name not found")

    def auth_enable(self):
        self.check("", "auth enable", "Authentication Enabled")
        self.check("root", "user list", "app client root")
        self.check("root", "role list", "app root")
        if self.version != "3.4":
            self.check("root", "auth status", "Authentication Status: true AuthRevision: 11")
        self.check_error("root:wrong", "get a", "invalid user ID or password")
        self.check_error("root", "user delete root", "invalid auth management")

    def a_user_reads_its_own_records(self):
        self.check("app", "user get app", "User: app Roles: app")
        self.check("app", "role get app", "Role app KV Read: [app/, app0) (prefix app/) shared "
                                          "KV Write: [app/, app0) (prefix app/) [x, z)")
        if not self.cluster.is_etcd and self.version != "3.4":
            # etcd 3.7.1 answers these commands too, but 3.5.16 does not.
            self.check("app", "endpoint status")
            self.check("app", "auth status", "Authentication Status: true AuthRevision: 11")
        for line in "user get root", "user list", "role add other", "auth disable", "defrag":
            self.check_error("app", line, "permission denied")

    def permissions_limit_keys_and_locks(self):
        self.check("root", "put shared 1", "OK")
        self.check("app", "put app/a 1", "OK")
        self.check("app", "get shared", "shared 1")
        self.check("app", "put x1 1", "OK")
        for line in "put shared 2", "get x1", "get app --prefix", "del x1 --prev-kv", "lock x true":
            self.check_error("app", line, DENIED)
        self.check_error("app", "txn", DENIED, stdin="\nput app/a 2\n\nput shared 2\n\n")
        self.check("app", "lock app/lock echo held", "held")
        expect_in("is healthy", self.check("app", "endpoint health"))

    def the_name_of_the_certificate_is_a_user(self):
        self.check_error("", "get shared", DENIED)
        self.check("root", "user grant-role client app")
        self.check("", "get shared", "shared 1")
        self.check("root", "user revoke-role client app", "Role app is revoked from user client")

    def a_lost_permission_ends_a_watch(self):
        watch = self.cluster.spawn(self.command("app", "watch shared --rev=1"), "watch.out")
        printed = (self.cluster.folder / "watch.out").read_text
        eventually(lambda: expect_in("shared\n1\n", printed()))
        self.check("root", "role revoke-permission app shared",
                   "Permission of key shared is revoked from role app")
        self.check("root", "put shared secret", "OK")
        if not self.cluster.is_etcd:
            watch.wait(30)
            expect_in("canceled", printed())
            assert "secret" not in printed(), printed()
        watch.kill()
        self.check_error("app", "watch shared", DENIED)

    def change_and_delete(self):
        self.check("root", "user passwd app --interactive=false", "Password updated", stdin="new\n")
        self.check_error("app", "get app/a", "invalid user ID or password")
        self.check("app:new", "get app/a", "app/a 1")
        self.check("root", "role delete app", "Role app deleted")
        self.check("root", "user get app", "User: app Roles:")
        self.check_error("app:new", "get app/a", DENIED)
        self.check("root", "user delete app", "User app deleted")

    def auth_disable_after_a_restart(self):
        for member in self.cluster.members:
            member.kill()
        self.cluster.start(self.settings)
        self.check_error("", "get shared", DENIED)
        self.check("root", "auth disable", "Authentication Disabled")
        self.check("", "get shared", "shared secret")
        self.check("root:ignored", "get shared", "shared secret")

    def start(self):
        self.settings = {"bcrypt-cost": 4, "heartbeat-interval": 50, "election-timeout": 500}
        if self.version != "3.4":
            key = self.cluster.folder / "jwt.key"
            packages.run("openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", key)
            self.settings["auth-token"] = f"jwt,sign-method=ES256,priv-key={key}"
        self.cluster.start(self.settings)


STEPS = [
    Administration.start,
    Administration.add_users_and_roles,
    Administration.auth_enable,
    Administration.a_user_reads_its_own_records,
    Administration.permissions_limit_keys_and_locks,
    Administration.the_name_of_the_certificate_is_a_user,
    Administration.a_lost_permission_ends_a_watch,
    Administration.change_and_delete,
    Administration.auth_disable_after_a_restart,
]


def main():
    arguments = argument_parser(__doc__).parse_args()
    cache = arguments.cache
    clients = {"3.4": packages.etcdctl_3_4(cache), "3.5": packages.etcd_3_5(cache, "etcdctl")}
    for version, etcdctl in clients.items():
        with Cluster(arguments.server) as cluster:
            run_steps(STEPS, Administration(cluster, etcdctl, version))
        print(f"etcdctl {version}: {len(STEPS)} steps passed")


if __name__ == "__main__":
    main()
