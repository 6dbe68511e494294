#!/usr/bin/env bash
# Runs the load benchmark and embedded etcd in turn on the same disk, and prints a table of the
# results. Needs Python 3 and a Debian mirror, from which etcd/build.py takes Go and etcd.
#
#   DIR=/path/on/a/real/disk tools/load/compare.sh
#
# DIR        the data directory, which both programs use in turn. A tmpfs does not work: it has no
#            syncs
# OUT        the file for the lines of JSON, which is overwritten (default: DIR/compare.jsonl)
# MEMBERS    numbers of members, default "1 3"
# WORKLOADS  default "put get-ser get-lin get-under-writes range count txn-cas delete". More
#            workloads of both programs:
#              load           takes long: a million keys, and puts during compactions
#              watch-same watch-same-paced
#              lease          grant, renew and revoke leases
#              lease-expiry   how late 10,000 leases expire that are due at the same time
#              rest           MEMBERS=1: memory, directory, start and puts during snapshots with KEYS
#                             keys (default 1000000). etcd runs `load`, from which compare.py
#                             takes the same fields. Its start is not a new process
#              mutex          lock and unlock: one caller, 16 with their own locks, 16 with the same
#              failover       requires MEMBERS=3. The time from the failure of the leader until
#                             another member acknowledges a put (failover-kill). For quorate also
#                             the time until the next elected leader has written a key
#                             (failover-election)
#            Workloads of quorate only: watch-distinct, watch-distinct-paced, watch-idle,
#            idle-sessions
# CONC       numbers of callers, default "1,16,64,256,1024" (put), "1,16,64" (txn-cas),
#            "1,16,64,256" (get, delete) and "1,64" (lease, and the writers of watch-same and
#            watch-distinct). The other workloads have fixed numbers
# WATCHERS   numbers of watchers, default "1,100,1000"
# STREAMS    numbers of streams for the watchers of one key, default "1 16". Each number is a row of
#            its own in the table. quorate reads each stream with one task, and also measures a task
#            for each watcher. etcd reads each watcher with its own goroutine
# SECS WARM  seconds of a measurement and of its warm-up, default 5 and 1
# ROUNDS     repetitions of everything, default 3
# CALLERS    kinds of callers of quorate, default "tasks"; "tasks threads" runs both
# ALONE      each round waits until other processes use fewer cores than this, default 0.3
#
# With DIR set, these commands create the tables for leases and locks, and for failovers
# with their special columns:
#
#   MEMBERS=1 SECS=2 WORKLOADS="lease mutex lease-expiry idle-sessions" tools/load/compare.sh
#   MEMBERS=3 ROUNDS=1 WORKLOADS=failover tools/load/compare.sh
#   python3 tools/load/compare.py --fields median_ms,min_ms,max_ms DIR/compare.jsonl
#
# This command ends with the table of a member at rest:
#
#   MEMBERS=1 WORKLOADS=rest tools/load/compare.sh
set -euo pipefail
: "${DIR:?set it to a directory on the disk to measure, see the top of this file}"
HERE=$(cd "$(dirname "$0")" && pwd)
OUT=${OUT:-$DIR/compare.jsonl}
SECS=${SECS:-5} WARM=${WARM:-1} ALONE=${ALONE:-0.3}
mkdir -p "$DIR"
: >"$OUT"

# Build everything before the first measurement.
ROOT=$(cd "$HERE/../.." && pwd)
target=${CARGO_TARGET_DIR:-$ROOT/target}
cargo build --release --quiet --manifest-path "$HERE/Cargo.toml" --target-dir "$target" --bin load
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
    for workload in ${WORKLOADS:-put get-ser get-lin get-under-writes range count txn-cas delete}; do
      case $workload in
        put) conc=${CONC:-1,16,64,256,1024} ;;
        txn-cas) conc=${CONC:-1,16,64} ;;
        watch-* | lease) conc=${CONC:-1,64} ;;
        *) conc=${CONC:-1,16,64,256} ;;
      esac
      more=() streams=0 ours=() theirs=$workload
      case $workload in
        watch-same*)
          more=(--watchers "${WATCHERS:-1,100,1000}") streams=${STREAMS:-1 16}
          ours=(--streams "0,${streams// /,}")
          ;;
        watch-distinct*) more=(--watchers "${WATCHERS:-1,100,1000}") ;;
        rest) ours=(--keys "${KEYS:-1000000}") theirs="load --load ${KEYS:-1000000}" ;;
      esac
      for callers in ${CALLERS:-tasks}; do
        quiet
        "$bench" "$workload" --dir "$DIR" --members "$members" --concurrency "$conc" \
          --seconds "$SECS" --warm "$WARM" --callers "$callers" "${more[@]}" "${ours[@]}" |
          tee -a "$OUT"
      done
      case $workload in watch-distinct* | watch-idle | idle-sessions) continue ;; esac
      for spread in $streams; do
        quiet
        # shellcheck disable=SC2086 # the workload can have options
        "$etcd" --dir "$DIR" --members "$members" --workload $theirs --concurrency "$conc" \
          --seconds "$SECS" --warm "$WARM" --streams "$spread" "${more[@]}" | tee -a "$OUT"
      done
    done
  done
done
python3 "$HERE/compare.py" "$OUT"
# The workload `rest` has none of the default columns.
if [[ ${WORKLOADS:-} =~ (^|[[:space:]])rest($|[[:space:]]) ]]; then
  echo
  python3 "$HERE/compare.py" --workload rest "$OUT" \
    --fields loaded_rss_mib,start_s,disk_mib,snapshot_put_ratio,snapshot_p999_ratio
fi
