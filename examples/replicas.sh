#!/usr/bin/env bash
# Runs three replicas of the Cargo package in the current folder, until Ctrl-C or `kill`.
#
# Replica N keeps its data in `data/N`, and uses the local ports 70N0 to 70N3. A replica that ends
# is not restarted, so that you can watch the others take over.
set -eu

export QUORATE_CREDENTIALS=credentials/members.pem
export QUORATE_SEEDS=127.0.0.1:7010,127.0.0.1:7020,127.0.0.1:7030
if [[ ! -f $QUORATE_CREDENTIALS ]]; then
  echo "$QUORATE_CREDENTIALS does not exist: run \`quorate credentials\` first" >&2
  exit 1
fi

cargo build
mkdir -p data
echo '*' >data/.gitignore

# With job control, Ctrl-C reaches only this script, so each replica receives a single signal.
set -m
trap 'kill $(jobs -pr); wait; exit' HUP INT TERM
replicas=()
for n in 1 2 3; do
  QUORATE_NAME=replica-$n QUORATE_DATA_DIR=data/$n QUORATE_ADDRESS=127.0.0.1:70${n}0 cargo run -q &
  replicas+=($!)
done

status=0
for replica in "${replicas[@]}"; do
  wait "$replica" || status=$?
done
exit $status
