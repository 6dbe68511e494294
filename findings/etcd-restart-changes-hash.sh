#!/usr/bin/env bash
# etcd 3.5.16: a restart changes the hash that a member reports for the compacted revision.
#
# A member keeps the hash from before the compaction, but only in memory. So intact members and
# their snapshots can disagree at one revision. Compare hashes only if `compact_revision`, which
# `-w json` shows, is equal too.
# Seen in December 2026, also with 3.7.1. Needs Debian; takes about 20 s. Prints:
#
#   before the restart: 535221974, after it: 1483641527
set -euo pipefail
dir=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$dir"' EXIT
cd "$dir"
mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' | grep '/debian/$' | tail -1)
echo "deb $mirror trixie main" >sources.list
mkdir -p lists/partial
apt=(apt-get -qq -oAPT::Sandbox::User=root "-oDir::Etc::sourcelist=$dir/sources.list"
  -oDir::Etc::sourceparts=/dev/null "-oDir::State::lists=$dir/lists" "-oDir::Cache=$dir")
"${apt[@]}" update
"${apt[@]}" download 'etcd-server=3.5.16-*' 'etcd-client=3.5.16-*'
for package in *.deb; do dpkg -x "$package" .; done
PATH=$dir/usr/bin:$PATH
client=http://127.0.0.1:32379 peer=http://127.0.0.1:32380
ctl() { etcdctl --endpoints $client "$@"; }
start() {
  etcd --data-dir data --listen-client-urls $client --advertise-client-urls $client \
    --listen-peer-urls $peer --initial-advertise-peer-urls $peer --initial-cluster default=$peer \
    --log-level error >etcd.log 2>&1 &
  for _ in $(seq 50); do ctl endpoint health >/dev/null 2>&1 && break; sleep 0.2; done
}
start
for value in 1 2 3; do ctl put a $value >/dev/null; done
ctl compaction 3 --physical >/dev/null
hash_at_3() { ctl endpoint hashkv --rev 3 | awk -F ', ' '{ print $2 }'; }
before=$(hash_at_3)
kill $!
wait
start
after=$(hash_at_3)
echo "before the restart: $before, after it: $after"
[[ $before != "$after" ]] || { echo "etcd has changed" >&2; exit 1; }
