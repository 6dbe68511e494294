# The settings and functions that `.ci/run` and `.ci/full` share.

if [[ "${CI:-}" == "true" ]]; then
  export CARGO_INCREMENTAL=0
fi
export CARGO_TERM_COLOR="${CARGO_TERM_COLOR:-auto}"
# Nothing may need `protoc`.
export PROTOC=/bin/false

# All features but those that take minutes to compile: `jemalloc` and the instrumented tests.
features=quorate-examples/metrics,quorate-examples/serde,quorate-examples/tokio,quorate-load/tcp
interop=crates/quorate-etcd/interop

checks=0

# step NAME COMMAND...: runs a check and prints its duration. Exits if the check fails.
step() {
  local name=$1 from=$SECONDS
  shift
  echo "== $name: $*"
  if ! "$@"; then
    echo "== $name: FAILED after $((SECONDS - from)) s" >&2
    exit 1
  fi
  checks=$((checks + 1))
  echo "== $name: passed in $((SECONDS - from)) s"
}

finish() {
  echo "== all $checks checks passed in $SECONDS s"
}
