#!/usr/bin/env -S python3 -B
"""Sends the same random requests to the JSON gateway of etcd 3.5 and of quorate-etcd, and compares.

Statuses and bodies must be equal, except for the ids and the term in headers, the remaining time of
a lease, the order of leases and their keys, and the text of an error about JSON. Needs Debian.
"""

import base64
import collections
import http.client
import json
import os
import random
import re
import sys

import packages
from cluster import Cluster, argument_parser

KEYS = [b"a", b"a/", b"a/b", b"b", b"c", b"d", b"\0", b"\xfb\xff"]
VALUES = [b"", b"x", b"y", b"\xff\xfe\0", b"long" * 30]
LEASES = [1, 2, 3, 2**53 + 1, 2**63 - 1]
TTL = 100_000  # Much longer than a run.
BAD_BODIES = ["{", "[]", "7", '{"key":"!"}', '{"key":7}', '{"key":"YQ==","limit":"0x1"}',
              '{"key":"YQ==","limit":1.5}', '{"key":"YQ==","keys_only":"true"}',
              '{"key":"YQ==","limit":"9223372036854775808"}']


def normal(fields):
    """Removes from an object of a response what two servers need not agree on."""
    for name in "cluster_id", "member_id", "raft_term":
        fields.pop(name, None)
    if "grantedTTL" in fields:
        fields["TTL"] = round(int(fields["TTL"]) / TTL)
    if "keys" in fields:
        fields["keys"].sort()
    if "leases" in fields:
        fields["leases"].sort(key=lambda lease: lease["ID"])
    if "message" in fields:
        fields.pop("error", None)  # Only older versions of etcd repeat the message.
    if "response_txn" in fields:
        fields["response_txn"].pop("header", None)  # etcd leaves it empty.
    return fields


class Comparison:
    """Chooses requests, and compares the responses of two members."""

    def __init__(self, clusters, seed):
        self.addresses = [it.members[0].client_url.removeprefix("http://") for it in clusters]
        self.connections = self.connect()
        self.rng, self.requests, self.outcomes = random.Random(seed), 0, collections.Counter()
        self.revision, self.compacted = 1, 0

    def connect(self):
        return [http.client.HTTPConnection(address, timeout=60) for address in self.addresses]

    def spell(self, value):
        """Returns a message as JSON values, in random forms that all versions of etcd accept."""
        if isinstance(value, dict):
            camel = lambda name: re.sub(r"_(.)", lambda match: match[1].upper(), name)
            fields = {self.rng.choice([name, camel(name)]): self.spell(field)
                      for name, field in value.items()}
            return fields | ({"unknown": [{}]} if self.rng.random() < 0.05 else {})
        if isinstance(value, list):
            return [self.spell(item) for item in value]
        if isinstance(value, tuple):  # The number and the name of a value of an enumeration.
            return self.rng.choice(value)
        if isinstance(value, bytes):
            return base64.b64encode(value).decode()
        return value if isinstance(value, bool) else self.rng.choice([value, str(value)])

    def send(self, path, body, connections):
        version = self.rng.choice(["v3", "v3", "v3beta"])
        for connection in connections:
            connection.request("POST", f"/{version}/{path}", body)
        return [connection.getresponse() for connection in connections]

    def compare(self, path, body, results):
        self.requests += 1
        theirs, ours = results
        if theirs != ours:
            sys.exit(f"request {self.requests}: {path} {body}\netcd: {theirs}\nours: {ours}")
        self.outcomes[f"{path} {theirs[0]}"] += 1
        return theirs[1]

    def call(self, path, message):
        body = json.dumps(self.spell(message))
        results = [(it.status, json.loads(it.read(), object_hook=normal),
                    it.getheader("Content-Type"), it.getheader("Access-Control-Allow-Origin"))
                   for it in self.send(path, body, self.connections)]
        response = self.compare(path, body, results)
        self.revision = max(self.revision, int(response.get("header", {}).get("revision", 0)))
        return response

    def some(self, chance, **fields):
        return {name: value for name, value in fields.items() if self.rng.random() < chance}

    def enumeration(self, names):
        return self.rng.choice(list(enumerate(names.split())))

    def key(self):
        return b"" if self.rng.random() < 0.01 else self.rng.choice(KEYS)

    def span(self):
        return {"key": self.key()} | self.some(0.5, range_end=self.rng.choice(KEYS + [b"\0"] * 3))

    def near_revision(self):
        """Returns no negative number, which etcd treats as compacted only inside a transaction."""
        return max(0, self.revision + self.rng.choice([-200, -20, -5, -2, -1, -1, 0, 0, 1]))

    def range_request(self):
        fields = self.span() | self.some(0.2, limit=self.rng.randint(-1, 3), serializable=True,
                                         revision=self.near_revision(), keys_only=True)
        for name in "min_mod", "max_mod", "min_create", "max_create":
            fields |= self.some(0.06, **{f"{name}_revision": self.near_revision()})
        # Only these two targets have no ties, for which etcd has no order.
        if self.rng.random() < 0.3:
            fields["sort_target"] = self.rng.choice([(0, "KEY"), (0, "KEY"), (3, "MOD")])
            fields["sort_order"] = self.rng.choice([(1, "ASCEND"), (2, "DESCEND")])
        return fields | self.some(0.08, count_only=True)

    def put_request(self):
        """Returns a put that cannot lack both its lease and its key: etcd checks the key first."""
        fields = {"key": self.key()} | self.some(0.8, value=self.rng.choice(VALUES))
        fields |= self.some(0.3, prev_kv=self.rng.random() < 0.9)
        lease = self.some(0.3, lease=self.rng.choice(LEASES))
        fields |= self.some(0.08, ignore_lease=True)
        return fields | (lease or self.some(0.1, ignore_value=True))

    def delete_request(self):
        return self.span() | self.some(0.5, prev_kv=True)

    def condition(self):
        operands = [("version", self.rng.randint(-1, 3)), ("create_revision", self.near_revision()),
                    ("mod_revision", self.near_revision()), ("value", self.rng.choice(VALUES)),
                    ("lease", self.rng.choice([0] + LEASES))]
        target = self.enumeration("VERSION CREATE MOD VALUE LEASE")
        name, operand = self.rng.choice(operands + [operands[target[0]]] * 40)
        result = self.enumeration("EQUAL GREATER LESS NOT_EQUAL")
        return self.span() | self.some(0.9, target=target, result=result, **{name: operand})

    def txn_request(self, omitted=None, depth=0):
        """Returns a transaction in which either reads or puts can fail: etcd checks puts first."""
        choices = [["revision"], ["lease", "ignore_lease", "ignore_value"]]
        omitted = omitted or self.rng.choice(choices)
        ops = lambda: self.branch(omitted, depth)
        conditions = [self.condition() for _ in range(self.rng.randint(0, 2))]
        return self.some(0.9, compare=conditions, success=ops(), failure=ops())

    def branch(self, omitted, depth):
        """Nests at most one transaction, because etcd overlooks some overlaps between two."""
        ops = [self.operation(omitted) for _ in range(self.rng.randint(0, 3))]
        if depth < 2 and self.rng.random() < 0.25:
            ops.append({"request_txn": self.txn_request(omitted, depth + 1)})
        return self.rng.sample(ops, len(ops))

    def operation(self, omitted):
        name, make = self.rng.choice([("request_range", self.range_request),
                                      ("request_put", self.put_request),
                                      ("request_delete_range", self.delete_request)])
        fields = {name: value for name, value in make().items() if name not in omitted}
        # etcd does not notice that a deletion without an upper end overlaps a put.
        if name == "request_delete_range" and fields.get("range_end") == b"\0":
            fields["range_end"] = b"\xff"
        return {name: fields}

    def kv(self):
        calls = [("range", self.range_request), ("put", self.put_request),
                 ("deleterange", self.delete_request), ("txn", self.txn_request)]
        name, make = self.rng.choices(calls, [8, 8, 1, 6])[0]
        self.call(f"kv/{name}", make())

    def compact(self):
        revision = self.near_revision()
        if "header" in self.call("kv/compaction", {"revision": revision, "physical": True}):
            self.compacted = revision

    def lease(self):
        lease, prefix = {"ID": self.rng.choice(LEASES)}, self.rng.choice(["lease", "kv/lease"])
        self.call(*self.rng.choice([
            ("lease/grant", lease | {"TTL": TTL}), ("lease/grant", lease | {"TTL": 2 * TTL}),
            ("lease/grant", lease | {"TTL": 10**10}), ("lease/keepalive", lease),
            (f"{prefix}/revoke", lease), (f"{prefix}/leases", {}),
            (f"{prefix}/timetolive", lease | self.some(0.7, keys=True))]))

    def lock(self):
        held = self.call("lock/lock", {"name": b"z", "lease": self.rng.choice(LEASES)})
        if "key" in held:
            self.call("lock/unlock", {"key": base64.b64decode(held["key"])})

    def election(self):
        name, value = {"name": b"z"}, {"value": self.rng.choice(VALUES)}
        won = self.call("election/campaign", name | value | {"lease": self.rng.choice(LEASES)})
        if "leader" in won:
            leader = won["leader"]
            leader = {"leader": name | {"key": base64.b64decode(leader["key"]),
                                        "rev": int(leader["rev"]), "lease": int(leader["lease"])}}
            self.call("election/proclaim", leader | {"value": b"new"})
            self.call("election/leader", name)
            self.call("election/resign", leader)
        self.call("election/leader", name)

    def watch(self):
        """Compares the events from an earlier revision up to a last write of the watched key."""
        key = self.rng.choice(KEYS)
        create = ({"key": key, "start_revision": max(1, self.near_revision() - 1)}
                  | self.some(0.5, range_end=b"\0", prev_kv=True, watch_id=7,
                              filters=[(1, "NODELETE")]))
        # At the compacted revision itself, versions of etcd differ in the deletions that they send.
        create["start_revision"] += create["start_revision"] == self.compacted
        self.call("kv/put", {"key": key})
        body, connections = json.dumps(self.spell({"create_request": create})), self.connect()
        responses = self.send("watch", body, connections)
        self.compare("watch", body, [(it.status, self.read_watch(it, key)) for it in responses])
        for connection in connections:
            connection.close()

    def read_watch(self, response, key):
        """Returns the messages of a watch, with one for each event: the batches can differ."""
        messages = []
        while True:
            result = json.loads(response.readline(), object_hook=normal)["result"]
            result.pop("header")
            events = result.pop("events", [None])
            messages += [(result, event) for event in events]
            if result.get("canceled") or (events[-1] and
                                          int(events[-1]["kv"]["mod_revision"]) == self.revision):
                return messages

    def bad_request(self):
        body = self.rng.choice(BAD_BODIES)
        responses = self.send("kv/range", body, self.connections)
        results = [(it.status, json.loads(it.read())["code"]) for it in responses]
        self.compare("bad JSON", body, results)

    def run(self, requests):
        weights = {self.kv: 80, self.lease: 12, self.compact: 1, self.lock: 1, self.election: 1,
                   self.watch: 1, self.bad_request: 1}
        while self.requests < requests:
            self.rng.choices(list(weights), list(weights.values()))[0]()


parser = argument_parser(__doc__)
parser.add_argument("--etcd", type=os.path.abspath, help="default: etcd-server of Debian 13")
parser.add_argument("--requests", type=int, default=20_000, help="default: 20000")
parser.add_argument("--seed", type=int, default=1, help="default: 1")
arguments = parser.parse_args()
etcd = arguments.etcd or packages.etcd_3_5(arguments.cache, "etcd")
with Cluster(etcd, 1, tls=False) as first, Cluster(arguments.server, 1, tls=False) as second:
    for cluster in first, second:
        cluster.start({"log-level": "error", "cors": "*"})
    comparison = Comparison([first, second], arguments.seed)
    comparison.run(arguments.requests)
print(", ".join(f"{name}: {count}" for name, count in sorted(comparison.outcomes.items())))
print(f"ok  {comparison.requests} requests have equal responses")
