#!/usr/bin/env bash
# Runs the load benchmark and embedded etcd in turn on the same disk, and prints a table of the
# results. Needs Python 3 and a Debian mirror, from which etcd/build.py takes Go and etcd.
# The members of both stores talk over TCP without TLS.
#
#   DIR=/path/on/a/real/disk tools/load/compare.sh
#
# DIR        the data directory, which both programs use in turn. A tmpfs does not work: it has no
#            syncs
# OUT        the file for the lines of JSON, which is overwritten (default: DIR/compare.jsonl)
# MEMBERS    numbers of members, default "1 3"
# WORKLOADS  default "get-ser,get-lin,range,put delete". The others:
#              txn-cas   compare and set: each caller its own key, and 16 callers the same key
#              lease     grant, renew and revoke leases
#              mutex     lock and unlock: one caller, 16 with their own locks, 16 with the same
#              lock-cycle, and the other cycles of locks in src/locks/cycles.rs
#            Workloads that are joined by commas share a cluster
# VIA        what the cycles of locks use: "leader" (default), "all" members, or with MEMBERS=1
#            "clients", which is one connection from another process
# CONC       numbers of callers, default "1,16,64". Some workloads have fixed numbers
# SECS WARM  seconds of a measurement and of its warm-up, default 5 and 1
# ROUNDS     repetitions of everything, default 3
# CALLERS    kinds of callers of quorate, default "tasks"; "tasks threads" runs both
# ALONE      each round waits until other processes use fewer cores than this, default 0.3
set -euo pipefail
: "${DIR:?set it to a directory on the disk to measure, see the top of this file}"
HERE=$(cd "$(dirname "$0")" && pwd)
OUT=${OUT:-$DIR/compare.jsonl}
SECS=${SECS:-5} WARM=${WARM:-1} ALONE=${ALONE:-0.3} VIA=${VIA:-leader}
network=(--without-tls --network tcp)
if [ "$VIA" = clients ]; then network=(--without-tls --connections 1); fi
mkdir -p "$DIR"
: >"$OUT"

# Build everything before the first measurement.
ROOT=$(cd "$HERE/../.." && pwd)
target=${CARGO_TARGET_DIR:-$ROOT/target}
cargo build --release --quiet --manifest-path "$HERE/Cargo.toml" --target-dir "$target" \
  --features tcp --bin load
bench=$target/release/load
etcd=$("$HERE/etcd/build.py" "$target/interop/etcd-load")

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
      options=(--dir "$DIR" --members "$members" --concurrency "${CONC:-1,16,64}"
        --seconds "$SECS" --warm "$WARM" --via "$VIA")
      for callers in ${CALLERS:-tasks}; do
        quiet
        "$bench" "$workload" "${options[@]}" "${network[@]}" --callers "$callers" | tee -a "$OUT"
      done
      quiet
      "$etcd" --workload "$workload" "${options[@]}" | tee -a "$OUT"
    done
  done
done
python3 "$HERE/compare.py" "$OUT"
