#!/usr/bin/env bash
# Runs the load benchmark and embedded etcd in turn on the same disk, and prints a table of the
# results. Needs Python 3 and a Debian mirror, from which etcd/build.py takes Go and etcd.
# The members of both stores talk over TCP without TLS.
#
#   DIR=/path/on/a/real/disk benches/load/compare.sh
#
# DIR        the data directory, which both programs use in turn. A tmpfs has no syncs, so it
#            works only with SYNC_MS
# OUT        the file for the lines of JSON, which is overwritten (default: DIR/compare.jsonl)
# MEMBERS    numbers of members, default "1 3"
# WORKLOADS  default "get-ser,get-lin,range,put delete". The others:
#              txn-cas   compare and set: each caller its own key, and 16 callers the same key
#              lease     grant, renew and revoke leases
#              mutex     lock and unlock: one caller, 16 with their own locks, 16 with the same
#              lock-cycle, and the other cycles of locks in src/locks/cycles.rs
#              acquire, release, next-invoice, campaign, lock-pass: see src/single_calls.rs
#            Workloads that are joined by commas share a cluster
# VIA        what the callers use: "leader" (default), or one "follower". Cycles and single calls
#            of locks can also use all "followers", "all" members, or with MEMBERS=1 "clients",
#            which is one connection from another process (only cycles). Single calls can use
#            a "follower-client", whose link has the delay too
# RTT_MS     the round trip that a proxy adds between the members of both stores, default 0. With
#            it, the table compares the median latencies instead of the rates
# SYNC_MS    the minimum duration of a sync of the log in both stores, default 0
# REST_MS    the pause before each single call, default 0
# KEYS       the number of keys before a measurement, default 100000
# CONC       numbers of callers, default "1,16,64". Some workloads have fixed numbers
# SECS WARM  seconds of a measurement and of its warm-up, default 5 and 1
# ROUNDS     repetitions of everything, default 3
# CALLERS    kinds of callers of quorate, default "tasks"; "tasks threads" runs both. With
#            "shared", the callers and all members use one tokio runtime
# ALONE      each round waits until other processes use fewer cores than this, default 0.3
# ETCD_LOAD  the program of etcd/, if you have built it with another version of etcd
# HIQLITE    if set, hiqlite takes turns too, with and without a sync for each write. Its program
#            has only the workloads put and get-lin, on the Raft leader and without delays
set -euo pipefail
: "${DIR:?set it to a directory on the disk to measure, see the top of this file}"
HERE=$(cd "$(dirname "$0")" && pwd)
OUT=${OUT:-$DIR/compare.jsonl}
SECS=${SECS:-5} WARM=${WARM:-1} ALONE=${ALONE:-0.3} VIA=${VIA:-leader}
network=(--without-tls --network tcp)
if [ "$VIA" = clients ]; then network=(--without-tls --connections 1); fi
table=(--fields p50_us,p99_us,cpu_us_per_op,messages_per_op)
if [ "${RTT_MS:-0}" != 0 ]; then table=(--fields p50_us,p99_us,max_us --ratio p50_us); fi
mkdir -p "$DIR"
: >"$OUT"

# Build everything before the first measurement.
ROOT=$(cd "$HERE/../.." && pwd)
target=${CARGO_TARGET_DIR:-$ROOT/target}
cargo build --release --quiet --manifest-path "$HERE/Cargo.toml" --target-dir "$target" \
  --features tcp --bin load
bench=$target/release/load
etcd=${ETCD_LOAD:-$("$HERE/etcd/build.py" "$target/interop/etcd-load")}
hiqlite=()
if [ -n "${HIQLITE:-}" ]; then
  cargo build --release --quiet --locked --manifest-path "$HERE/hiqlite/Cargo.toml" \
    --target-dir "$target/interop/hiqlite-load"
  hiqlite=("" --sync)
  # Its program cannot tell a disturbed round, so the rounds of the others must count too.
  table+=(--others inf)
fi

# Waits until other processes use fewer than $ALONE cores for a second.
quiet() {
  local a b
  for _ in $(seq 120); do
    a=$(awk '/^cpu /{print $2+$3+$4+$7+$8+$9}' /proc/stat)
    sleep 1
    b=$(awk '/^cpu /{print $2+$3+$4+$7+$8+$9}' /proc/stat)
    if awk "BEGIN{exit !(($b-$a)/100 < $ALONE)}"; then return; fi
  done
  echo "compare: other processes use the machine, see others_cpu in the results" >&2
}

"$bench" disk --dir "$DIR" --seconds "$SECS" --warm "$WARM" | tee -a "$OUT"
for _ in $(seq "${ROUNDS:-3}"); do
  for members in ${MEMBERS:-1 3}; do
    for workload in ${WORKLOADS:-get-ser,get-lin,range,put delete}; do
      load=(--dir "$DIR" --members "$members" --concurrency "${CONC:-1,16,64}"
        --seconds "$SECS" --warm "$WARM" --keys "${KEYS:-100000}")
      options=("${load[@]}" --via "$VIA"
        --rtt-ms "${RTT_MS:-0}" --sync-ms "${SYNC_MS:-0}" --rest-ms "${REST_MS:-0}")
      for callers in ${CALLERS:-tasks}; do
        quiet
        "$bench" "$workload" "${options[@]}" "${network[@]}" --callers "$callers" | tee -a "$OUT"
      done
      quiet
      "$etcd" --workload "$workload" "${options[@]}" | tee -a "$OUT"
      for sync in "${hiqlite[@]}"; do
        quiet
        "$target/interop/hiqlite-load/release/hiqlite-load" --workload "$workload" "${load[@]}" \
          ${sync:+"$sync"} | tee -a "$OUT"
      done
    done
  done
done
python3 "$HERE/compare.py" "${table[@]}" "$OUT"
