#!/usr/bin/env -S python3 -B
"""Runs the queries of dashboards and alerts in a Prometheus that scrapes the members.

The queries come from `deploy/`, and from Debian's source packages of etcd 3.4.23 and 3.5.16. Needs
Debian.
"""

import json
import math
import re
import urllib.parse

import packages
from cluster import (
    ADDRESS,
    Cluster,
    argument_parser,
    eventually,
    expect,
    expect_in,
    free_port,
    http_request,
    run_steps,
)

SETTINGS = {"metrics": "extensive"}
# The alerts of etcd 3.4 also cover the v2 API, which these members do not serve.
V2_METRICS = "etcd_http_"
DEPLOY = packages.HERE.parents[2] / "deploy"
# The library's roles, locks, queues and clients, which this program does not offer.
UNUSED_METRICS = "quorate_(role|lock_|queue_|tcp_client_)"


def queries_in(value):
    """Returns all queries in a JSON document."""
    if isinstance(value, list):
        return [query for item in value for query in queries_in(item)]
    if not isinstance(value, dict):
        return []
    own = [value["expr"].replace("$cluster", "etcd")] if "expr" in value else []
    return own + queries_in(list(value.values()))


class Monitoring:
    """Three members, of which Prometheus scrapes two. It can learn of the third only from them."""

    def __init__(self, cluster, cache):
        self.cluster, self.etcdctl = cluster, packages.etcdctl_3_4(cache)
        tools = packages.debian(cache / "prometheus", "bookworm", ["prometheus", "jsonnet"])
        self.tools, self.address = tools / "usr/bin", f"{ADDRESS}:{free_port()}"
        old, new = packages.etcd_source(cache, "3.4"), packages.etcd_source(cache, "3.5")
        files = [old / "Documentation/op-guide/grafana.json",
                 old / "Documentation/etcd-mixin/mixin.libsonnet",
                 new / "contrib/mixin/mixin.libsonnet"]
        parts = "local all(o) = {[name]: o[name] for name in std.objectFieldsAll(o)}; all"
        documents = [json.loads(packages.run(self.tools / "jsonnet", "-e", f"{parts}(import '{f}')"))
                     for f in files]
        self.queries = sorted(set(queries_in(documents)))
        self.alerts = documents[-1]["prometheusAlerts"]
        self.panels = sorted(set(self.queries) - set(queries_in(
            [document.get("prometheusAlerts") for document in documents])))

    def values(self, query):
        """Returns the current values of a query."""
        url = f"http://{self.address}/api/v1/query?{urllib.parse.urlencode({'query': query})}"
        with http_request(url) as response:
            return [float(row["value"][1]) for row in json.load(response)["data"]["result"]]

    def wait_for(self, query):
        """Waits until a query returns a number."""

        def check():
            assert not all(map(math.isnan, self.values(query))), f"no value for {query}"

        eventually(check)

    def ctl(self, line):
        flags = self.cluster.client_flags(self.cluster.members[:1])
        return self.cluster.spawn([self.etcdctl, *flags, *line.split()], "etcdctl.log")

    def start(self):
        cluster = self.cluster
        cluster.start(SETTINGS)
        targets = [member.client_url.split("//")[1] for member in cluster.members[:2]]
        (cluster.folder / "alerts.yml").write_text(json.dumps(self.alerts))
        (cluster.folder / "prometheus.yml").write_text(json.dumps({
            "global": {"scrape_interval": "500ms", "evaluation_interval": "500ms"},
            "rule_files": ["alerts.yml", str(DEPLOY / "prometheus/alerts.yaml")],
            "scrape_configs": [{"job_name": "etcd", "static_configs": [{"targets": targets}]}],
        }))
        cluster.spawn([self.tools / "prometheus", f"--config.file={cluster.folder}/prometheus.yml",
                       f"--storage.tsdb.path={cluster.folder}/prometheus",
                       f"--web.listen-address={self.address}"], "prometheus.log")
        eventually(lambda: expect(self.values("up"), [1, 1]))

    def each_panel_has_a_value(self):
        expect([self.ctl(line).wait(30) for line in ["put a 1", "get a --rev=9"]], [0, 1])
        for query in self.panels:
            self.wait_for(query)
        print(f"{len(self.panels)} queries of dashboards")

    def each_panel_and_alert_of_quorate_has_its_data(self):
        text = (DEPLOY / "grafana/dashboard.json").read_text()
        # A series without these labels is in no panel.
        for variable, value in [("$cluster|$target_cluster", ".+"), ("$cluster", ""),
                                ("$member", ".+"), ("$__rate_interval", "1m")]:
            text = text.replace(variable, value)
        panels = [panel for panel in json.loads(text)["panels"] if panel["title"] != "Alarms"]
        queries = [query for query in queries_in(panels) if not re.search(UNUSED_METRICS, query)]
        rules = (DEPLOY / "prometheus/alerts.yaml").read_text()
        names = set(re.findall(r"(?<!:)quorate_\w+", rules))
        expect(self.ctl("put a 1").wait(30), 0)
        for query in queries + sorted(names):
            self.wait_for(query)
        print(f"{len(queries)} queries of panels, {len(names)} metrics of alerts")

    def restarts_start_an_alert_of_quorate(self):
        member, alert = self.cluster.members[0], 'ALERTS{alertname="QuorateRestarting"}'
        flags = [f"--{name}={value}"
                 for name, value in (self.cluster.settings(member) | SETTINGS).items()]
        syncs = f'etcd_disk_wal_fsync_duration_seconds_count{{instance=~".*:{member.client_port}"}}'
        for restarts in range(1, 4):
            expect(self.values(alert), [])
            # A restart shows only if the counter is higher before it than after it.
            for _ in range(30):
                expect(self.ctl("put a 1").wait(30), 0)
            self.wait_for(f"{syncs} >= 30")
            member.kill()
            self.cluster.launch(member, flags)
            eventually(lambda: expect_in('"true"', self.cluster.http_get(member, "/health")))
            self.wait_for(f"resets({syncs}[30m]) == {restarts}")
        self.wait_for(alert)

    def open_watches_are_counted(self):
        query = next(query for query in self.panels if "etcdserverpb.Watch" in query)
        watches = [self.ctl("watch a") for _ in range(2)]
        eventually(lambda: expect(self.values(query), [2]))
        watches.pop().kill()
        eventually(lambda: expect(self.values(query), [1]))

    def the_other_members_report_a_lost_member(self):
        # The alert is "down `or` unreachable". Its left side has the value 0 with the same labels,
        # so `up` hides the reports of the other members.
        query = next(query for query in queries_in(self.alerts) if "sent_failures" in query)
        query = query.replace("up{", "no_metric{")
        expect(self.values(query), [])
        self.cluster.members[2].kill()
        eventually(lambda: expect(self.values(query), [1]))

    def a_lost_quorum_starts_an_alert_and_fails_proposals(self):
        eventually(lambda: expect(self.values('ALERTS{alertname="etcdNoLeader"}'), []))
        self.cluster.members[1].kill()
        self.ctl("put a 2 --command-timeout=20s")
        self.wait_for('ALERTS{alertname="etcdNoLeader"}')
        self.wait_for("etcd_server_proposals_failed_total > 0")

    def each_metric_in_an_alert_exists(self):
        for query in self.queries:
            self.values(query)  # An invalid combination of labels is an error.
        text = re.sub(r'"[^"]*"|\{[^}]*\}|(?i:by|without) ?\([^)]*\)', "", " ".join(self.queries))
        names = set(re.findall(r"\b(?:etcd|grpc|process)_\w+", text))
        names = [name for name in names if not name.startswith(V2_METRICS)]
        expect([name for name in names if not self.values(name)], [])
        print(f"{len(names)} metrics")


STEPS = [
    Monitoring.start,
    Monitoring.each_panel_has_a_value,
    Monitoring.each_panel_and_alert_of_quorate_has_its_data,
    Monitoring.open_watches_are_counted,
    Monitoring.the_other_members_report_a_lost_member,
    Monitoring.restarts_start_an_alert_of_quorate,
    Monitoring.a_lost_quorum_starts_an_alert_and_fails_proposals,
    Monitoring.each_metric_in_an_alert_exists,
]


def main():
    arguments = argument_parser(__doc__).parse_args()
    with Cluster(arguments.server, tls=False) as cluster:
        run_steps(STEPS, Monitoring(cluster, arguments.cache))


if __name__ == "__main__":
    main()
