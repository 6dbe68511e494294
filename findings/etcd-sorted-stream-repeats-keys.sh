#!/usr/bin/env bash
# etcd 3.7.1: `get --stream --sort-by` without `--order` repeats some keys and omits others.
#
# etcd refuses a stream with a sort order, but not one with only a sort target. It sorts each chunk,
# and starts the next chunk after the last key of the sorted one. Omit `--stream` to sort.
# Seen in December 2026. Needs etcd and etcdctl 3.7.1 on the PATH; takes about 5 s. Prints:
#
#   keys without --stream: 30, with it: 56, of which 29 are distinct
set -euo pipefail
[[ $(etcd --version) == *"Version: 3.7."* ]] || { echo "etcd 3.7 is not on the PATH" >&2; exit 2; }
dir=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$dir"' EXIT
cd "$dir"
client=http://127.0.0.1:32379 peer=http://127.0.0.1:32380
ctl() { etcdctl --endpoints $client "$@"; }
start() {
  etcd --data-dir data --listen-client-urls $client --advertise-client-urls $client \
    --listen-peer-urls $peer --initial-advertise-peer-urls $peer --initial-cluster default=$peer \
    --log-level error >etcd.log 2>&1 &
  for _ in $(seq 50); do ctl endpoint health >/dev/null 2>&1 && break; sleep 0.2; done
}
start
for number in $(seq 39 -1 10); do ctl put "k$number" v >/dev/null; done
keys() { ctl get k --prefix --sort-by modify "$@" | grep '^k'; }
plain=$(keys | wc -l)
streamed=$(keys --stream | wc -l)
distinct=$(keys --stream | sort -u | wc -l)
echo "keys without --stream: $plain, with it: $streamed, of which $distinct are distinct"
((streamed > plain && distinct < plain)) || { echo "etcd has changed" >&2; exit 1; }
