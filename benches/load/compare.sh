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
#              hot-record, hot-counter-locked: see src/counter.rs
#              overload-lock: see src/overload.rs
#              hot-semaphore, overload-semaphore, overload-rw-lock: only quorate runs them
#              watch-same, watch-same-paced: the time from the start of a put to its event
#            Workloads that are joined by commas share a cluster
# VIA        what the callers use: "leader" (default), or one "follower". Locks, hot keys and
#            overloads can also use all "followers" or "all" members. Except for single calls, they
#            can use "clients": one for each member, in other processes than the members. Single
#            calls and watchers can use a "follower-client", whose link has the delay too
# RTT_MS     the round trip that a proxy adds between the members of both stores, default 0
# RATIO      the field that the table compares: p50_us with RTT_MS, and otherwise ops_per_s
# SYNC_MS    the minimum duration of a sync of the log in both stores, default 0
# REST_MS    the pause before each single call, default 0
# WORK_MS    the work of a request while it holds its lock, default 0
# RATES      requests a second in an overload, or puts in watch-same-paced, default "100"
# WATCHERS   numbers of watchers, default "1,1000"
# BYTES      sizes of values, default "256"
# KEYS       the number of keys before a measurement, default 100000
# CONC       numbers of callers, default "1,16,64". Some workloads have fixed numbers
# SECS WARM  seconds of a measurement and of its warm-up, default 5 and 1
# ROUNDS     repetitions of everything, default 3
# CALLERS    kinds of callers of quorate, default "tasks"; "tasks threads" runs both. With
#            "shared", the callers and all members use one tokio runtime
# ALONE      each round waits until other processes use fewer cores than this, default 0.3
# LOAD       the load benchmark, if you have built it already
# ETCD_LOAD  the program of etcd/, if you have built it with another version of etcd
# HIQLITE    if set, hiqlite takes turns too, with and without a sync for each write. Its program
#            has only the workloads put and get-lin, on the Raft leader, with values of 256
#            bytes and without delays
set -euo pipefail
: "${DIR:?set it to a directory on the disk to measure, see the top of this file}"
HERE=$(cd "$(dirname "$0")" && pwd)
OUT=${OUT:-$DIR/compare.jsonl}
SECS=${SECS:-5} WARM=${WARM:-1} ALONE=${ALONE:-0.3} VIA=${VIA:-leader}
table=(--fields p50_us,p99_us,max_us,cpu_us_per_op,messages_per_op)
if [ "${RTT_MS:-0}" != 0 ]; then RATIO=${RATIO:-p50_us}; fi
table+=(--ratio "${RATIO:-ops_per_s}")
mkdir -p "$DIR"
: >"$OUT"

# Build everything before the first measurement.
ROOT=$(cd "$HERE/../.." && pwd)
target=${CARGO_TARGET_DIR:-$ROOT/target}
if [ -z "${LOAD:-}" ]; then
  cargo build --release --quiet --manifest-path "$HERE/Cargo.toml" --target-dir "$target" \
    --features tcp --bin load
fi
bench=${LOAD:-$target/release/load}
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

# Runs a workload with each store. The arguments are the workload, the members, the size of the
# values, and the rate.
take_turns() {
  local load=(--dir "$DIR" --members "$2" --concurrency "${CONC:-1,16,64}"
    --seconds "$SECS" --warm "$WARM" --keys "${KEYS:-100000}")
  local options=("${load[@]}" --via "$VIA" --value-bytes "$3" --rate "$4"
    --rtt-ms "${RTT_MS:-0}" --sync-ms "${SYNC_MS:-0}" --rest-ms "${REST_MS:-0}"
    --work-ms "${WORK_MS:-0}" --watchers "${WATCHERS:-1,1000}")
  local network=(--without-tls --network tcp)
  if [ "$VIA" = clients ]; then network=(--without-tls --connections "$2"); fi
  for callers in ${CALLERS:-tasks}; do
    quiet
    "$bench" "$1" "${options[@]}" "${network[@]}" --callers "$callers"
  done
  quiet
  "$etcd" --workload "$1" "${options[@]}"
  for sync in "${hiqlite[@]}"; do
    quiet
    "$target/interop/hiqlite-load/release/hiqlite-load" --workload "$1" "${load[@]}" ${sync:+"$sync"}
  done
}

"$bench" disk --dir "$DIR" --seconds "$SECS" --warm "$WARM" | tee -a "$OUT"
for _ in $(seq "${ROUNDS:-3}"); do
  for members in ${MEMBERS:-1 3}; do
    for workload in ${WORKLOADS:-get-ser,get-lin,range,put delete}; do
      for bytes in ${BYTES:-256}; do
        for rate in ${RATES:-100}; do
          take_turns "$workload" "$members" "$bytes" "$rate" | tee -a "$OUT"
        done
      done
    done
  done
done
python3 "$HERE/compare.py" "${table[@]}" "$OUT"
