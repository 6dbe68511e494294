#!/usr/bin/env bash
# etcd 3.4.23: its alert etcdMembersDown misses a member that has left the targets of Prometheus.
#
# The alert should also fire if the other members cannot send to a member, for example after
# Kubernetes has removed its pod from a service (etcd-io/etcd#10906). But the query is
# "members that are down `or` members that are unreachable", and the left side has the value 0 with
# the same labels, so it always wins. The mixin's own test gives the two sides different labels. Add
# an alert on the rate of etcd_network_peer_sent_failures_total alone.
# Seen in December 2026, with Prometheus 2.42.0. Needs Debian 12; takes about 10 s. Prints:
#
#   a target is down: the alert fires
#   two targets are up, and both cannot send to the third member: no alert
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
apt-get -qq -oAPT::Sandbox::User=root download 'etcd-server=3.4.23-*' 'prometheus=2.42.0*' 'jsonnet=0.18.0*'
for package in *.deb; do dpkg -x "$package" .; done
zcat usr/share/doc/etcd-server/etcd-mixin/mixin.libsonnet.gz >mixin.libsonnet
usr/bin/jsonnet -e '(import "mixin.libsonnet").prometheusAlerts' >alerts.yml

# expect ALERTS SERIES VALUES..: checks the number of firing alerts after half an hour.
expect() {
  cat >test.yml <<END
rule_files: [alerts.yml]
tests:
- interval: 15s
  promql_expr_test:
  - expr: count(ALERTS{alertname="etcdMembersDown", alertstate="firing"}) or vector(0)
    eval_time: 30m
    exp_samples: [{labels: "{}", value: $1}]
  input_series:
  - {series: 'up{job="etcd", instance="a"}', values: 1+0x120}
  - {series: 'up{job="etcd", instance="b"}', values: 1+0x120}
END
  shift
  printf "  - {series: '%s', values: %s}\n" "$@" >>test.yml
  usr/bin/promtool test rules test.yml >result 2>&1 || { cat result; echo "the alert has changed"; exit 1; }
}

expect 1 'up{job="etcd", instance="c"}' 0+0x120
echo "a target is down: the alert fires"
failures=etcd_network_peer_sent_failures_total
expect 0 "$failures"'{job="etcd", instance="a", To="c"}' 0+150x120 \
  "$failures"'{job="etcd", instance="b", To="c"}' 0+150x120
echo "two targets are up, and both cannot send to the third member: no alert"
