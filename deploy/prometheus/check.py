#!/usr/bin/env python3
"""Checks `alerts.yaml` with Debian's promtool, which it unpacks into `target/interop`."""

import json
import re
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
RULES = HERE / "alerts.yaml"
sys.dont_write_bytecode = True
sys.path.insert(0, str(HERE.parents[1] / "crates/quorate-etcd/interop"))

import packages
from cluster import TARGET

Labels = dict[str, str]
Json = dict[str, Any]

# An Alertmanager routes by these labels of a target, so each alert needs them.
ROUTING = {"namespace": "shop", "job": "pods"}
MEMBERS = ["a", "b", "c"]
ALWAYS = "1+0x62"
# A failed scrape makes the series of its target stale.
UNTIL_MINUTE_20 = "1+0x20 stale"


def series(name: str, labels: Labels, values: str) -> Json:
    return {"series": name + selector(labels), "values": values}


def selector(labels: Labels) -> str:
    return "{" + ",".join(f'{name}="{value}"' for name, value in labels.items()) + "}"


@dataclass
class Setup:
    """A Prometheus whose targets have these labels. It renames a label that a target has too."""

    own_labels: Labels

    def target(self, instance: str) -> Labels:
        return ROUTING | self.own_labels | {"instance": instance}

    def cluster(self, cluster_id: str) -> Labels:
        name = "exported_cluster" if "cluster" in self.own_labels else "cluster"
        return ROUTING | self.own_labels | {name: cluster_id}

    def member(self, cluster_id: str, name: str) -> Labels:
        return self.target(f"{name}.{cluster_id}") | self.cluster(cluster_id) | {"member": name}

    def process(self, cluster_id: str, name: str, is_killed: bool) -> list[Json]:
        """Returns the series of a replica. A killed one is down from minute 21 on."""
        target = self.target(f"{name}.{cluster_id}")
        values = UNTIL_MINUTE_20 if is_killed else ALWAYS
        return [
            series("up", target, "1+0x20 0+0x41" if is_killed else ALWAYS),
            series("quorate_has_cluster", target | {"member": name}, values),
            series("quorate_up", self.member(cluster_id, name), values),
        ]


def test(name: str, inputs: list[Json], by: str, firing: dict[int, list[Labels]]) -> Json:
    """Expects exactly these groups of firing alerts at each of these minutes."""
    query = f"group by (namespace, job, cluster, exported_cluster, {by}) "
    checks = [{"expr": query + '(ALERTS{alertstate="firing"})', "eval_time": f"{minute}m",
               "exp_samples": [{"labels": selector(labels), "value": 1} for labels in groups]}
              for minute, groups in firing.items()]
    return {"name": name, "interval": "1m", "input_series": inputs, "promql_expr_test": checks}


def alarm_test(setup: Setup, kind: str, kinds: list[str]) -> Json:
    """Two clusters raise one alarm from minute 21 to 41. Each has its own alert, and no other."""
    inputs = [series("quorate_alarm", setup.member(cluster_id, "a") | {"kind": other},
                     "0+0x20 1+0x20 0+0x20" if other == kind else "0+0x62")
              for other in kinds for cluster_id in "12"]
    firing = [setup.cluster(cluster_id) | {"kind": kind} for cluster_id in "12"]
    return test(kind, inputs, "kind", {20: [], 35: firing, 43: []})


def outage_tests(setup: Setup) -> list[Json]:
    """Cluster 1 fails in different ways, beside a healthy cluster and another program."""
    beside = [row for name in MEMBERS for row in setup.process("2", name, is_killed=False)]
    beside.append(series("up", setup.target("another-program"), "0+0x62"))

    def killing(names: list[str]) -> list[Json]:
        return beside + [row for name in MEMBERS for row in setup.process("1", name, name in names)]

    def halted(name: str) -> Labels:
        return setup.target(f"{name}.1") | {"alertname": "QuorateHalted"}

    down = setup.cluster("1") | {"alertname": "QuorateClusterDown"}
    gone = [series("quorate_up", setup.member("1", name), UNTIL_MINUTE_20) for name in MEMBERS]
    restored = [series("quorate_up", setup.member("1", name) | setup.cluster("3"), "_x21 1+0x41")
                for name in MEMBERS]
    moved = setup.member("1", "a") | {"instance": "moved"}
    syncs = "quorate_log_sync_duration_seconds_count"
    restarts = [series(syncs, setup.member("1", "a"), "5+9x20 5+9x3 5+9x3 5+9x40"),
                series(syncs, setup.member("1", "b"), "5+9x20 5+9x40")]
    restarting = setup.cluster("1") | {"instance": "a.1", "alertname": "QuorateRestarting"}
    waiting = setup.target("a.1") | {"alertname": "QuorateNoCluster"}
    cases: dict[str, tuple[list[Json], dict[int, list[Labels]]]] = {
        "a halted replica has exited": (killing(["a"]), {23: [], 27: [halted("a")]}),
        "all members are down":
            (killing(MEMBERS), {20: [], 24: [down], 60: [down, *map(halted, MEMBERS)]}),
        "all targets are gone": (beside + gone, {20: [], 24: [down], 60: [down]}),
        "a restore has replaced the cluster": (gone + restored, {30: []}),
        "a member has another address":
            ([*gone, series("quorate_up", moved, "_x21 1+0x41")], {30: []}),
        "a new pod starts at the same address": (setup.process("1", "a", is_killed=False) + [
            series("up", setup.target("a.1") | {"version": "2"}, "_x21 0 0 1+0x39")], {22: []}),
        "a replica keeps restarting": (restarts, {26: [], 30: [restarting], 60: []}),
        "a node has no cluster":
            ([series("quorate_has_cluster", setup.target("a.1"), "0+0x9 1+0x9")],
             {4: [], 8: [waiting], 12: []}),
    }
    return [test(name, inputs, "instance, alertname", firing)
            for name, (inputs, firing) in cases.items()]


def long_outage_test(setup: Setup) -> Json:
    """Cluster 1 is down for more than a day. Cluster 2 is deleted, and its targets are gone."""
    inputs = [series("up", setup.target("another-program"), "0+0x1600")]
    for name in MEMBERS:
        values = "1+0x20 stale _x1550 1+0x20"
        inputs += [
            series("up", setup.target(f"{name}.1"), "1+0x20 0+0x1550 1+0x20"),
            series("quorate_has_cluster", setup.target(f"{name}.1") | {"member": name}, values),
            series("quorate_up", setup.member("1", name), values),
            series("up", setup.target(f"{name}.2"), UNTIL_MINUTE_20),
            series("quorate_up", setup.member("2", name), UNTIL_MINUTE_20),
        ]
    firing = [setup.target(f"{name}.1") | {"alertname": "QuorateHalted"} for name in MEMBERS]
    firing.append(setup.cluster("1") | {"alertname": "QuorateClusterDown"})
    return test("an outage lasts", inputs, "instance, alertname", {1560: firing, 1575: []})


def spread_test() -> Json:
    """Each member is in another cluster of Kubernetes. The loss of one of them is no outage."""
    inputs = [series("quorate_up", Setup({"cluster": name}).member("1", name),
                     UNTIL_MINUTE_20 if name == "a" else ALWAYS) for name in MEMBERS]
    return test("the members have different target labels", inputs, "alertname", {30: []})


def main() -> None:
    # `dashboards.py` shares this folder, and needs jsonnet.
    root = packages.debian(TARGET / "interop/prometheus", "bookworm", ["prometheus", "jsonnet"])
    promtool = root / "usr/bin/promtool"
    subprocess.run([promtool, "check", "rules", "--lint-fatal", RULES], check=True)
    # A test of the API checks that the file names every kind.
    kinds = re.findall(r'kind="(\w+)"', RULES.read_text())
    tests = [spread_test()]
    for setup in Setup({}), Setup({"cluster": "production"}):
        tests += [alarm_test(setup, kind, kinds) for kind in kinds] + outage_tests(setup)
        tests.append(long_outage_test(setup))
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "tests.json"
        path.write_text(json.dumps({"rule_files": [str(RULES)], "tests": tests}))
        subprocess.run([promtool, "test", "rules", path], check=True)


if __name__ == "__main__":
    main()
