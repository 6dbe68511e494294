# The settings and functions that `.ci/run` and `.ci/full` share.

# The commit of the last release. Its fixtures are frozen, and a cluster must upgrade from it.
LAST_RELEASE=b7e497aa0f4e6849c2bdff7383b184a94b28e500

if [[ "${CI:-}" == "true" ]]; then
  export CARGO_INCREMENTAL=0
fi
export CARGO_TERM_COLOR="${CARGO_TERM_COLOR:-auto}"
# Nothing may need `protoc`.
export PROTOC=/bin/false

# All features but those that take minutes to compile: `jemalloc` and the instrumented tests.
features=quorate-examples/grpc,quorate-examples/metrics,quorate-examples/serde
features+=,quorate-examples/tokio,quorate-load/tcp
interop=crates/quorate-etcd/interop

step_names=()
declare -A step_commands step_modes

# Runs Cargo. Unlike Cargo itself, fails if `cargo test` runs no test, as after a renaming.
cargo() {
  if [[ $1 != test || " $* " == *" --no-run "* ]]; then
    command cargo "$@"
    return
  fi
  local output status=0
  output=$(mktemp) || return 1
  command cargo "$@" | tee "$output" || status=$?
  if ((status == 0)) && ! grep -q '^test result: .* [1-9][0-9]* passed' "$output"; then
    echo "\`cargo $*\` runs no test: correct its filter" >&2
    status=1
  fi
  rm "$output"
  return $status
}

# step NAME COMMAND...: declares a check. It can run alone, so it must build what it needs.
step() {
  if [[ -n ${step_commands[$1]:-} ]]; then
    echo "two steps have the name $1: rename one" >&2
    exit 2
  fi
  step_names+=("$1")
  step_commands[$1]=$(printf ' %q' "${@:2}")
}

# background_step NAME COMMAND...: declares a long check that leaves processor time to others. The
# later steps run beside it, and its output follows theirs.
background_step() {
  step "$@"
  step_modes[$1]=background
}

# timed_step NAME COMMAND...: declares a check that measures time. It waits until the background
# steps have ended.
timed_step() {
  step "$@"
  step_modes[$1]=timed
}

# run_step NAME RESULTS: runs a step, and writes its result to a file in the folder RESULTS.
run_step() {
  local from=$SECONDS result
  echo "== $1:${step_commands[$1]}"
  if (eval "${step_commands[$1]}"); then result="passed in"; else result="FAILED after"; fi
  echo "$result $((SECONDS - from)) s" >"$2/$1"
  echo "== $1: $(<"$2/$1")"
}

# Stops the background steps of an interrupted run, and deletes the results.
clean_up() {
  local group
  # A step in the foreground is a job too, but has no group.
  for group in $(jobs -pr); do kill -- "-$group" 2>/dev/null || true; done
  rm -r "$results"
}

# run_steps [--list | [--skip NAME]... [NAME]...]: runs the named steps, or all, and prints a
# summary. A failed step does not stop the others. Only `--skip` skips a step.
run_steps() {
  local name result selected=() skips=() logs=() passed=() failed=() skipped=()
  if [[ $* == --list ]]; then
    printf '%s\n' "${step_names[@]}"
    return
  fi
  while (($# > 0)); do
    if [[ $1 == --skip ]] && (($# > 1)); then
      skips+=("$2")
      shift 2
    else
      selected+=("$1")
      shift
    fi
  done
  if ((${#selected[@]} == 0)); then selected=("${step_names[@]}"); fi
  for name in "${selected[@]}" "${skips[@]}"; do
    if [[ -z $name || -z ${step_commands[$name]:-} ]]; then
      echo "there is no step \"$name\": \`$0 --list\` prints the names" >&2
      return 2
    fi
  done

  results=$(mktemp -d)
  trap clean_up EXIT
  # A program that handles Ctrl-C would otherwise count as a failure, and the next step would begin.
  trap 'exit 130' INT
  for name in "${selected[@]}"; do
    if [[ " ${skips[*]} " == *" $name "* ]]; then
      echo SKIPPED >"$results/$name"
    elif [[ ${step_modes[$name]:-} == background ]]; then
      echo "== $name: runs in the background"
      logs+=("$results/$name.log")
      # `set -m` gives the step a process group, with which `clean_up` stops all its processes.
      set -m
      run_step "$name" "$results" </dev/null >"$results/$name.log" 2>&1 &
      set +m
    else
      if [[ ${step_modes[$name]:-} == timed ]]; then wait; fi
      run_step "$name" "$results"
    fi
  done
  wait
  cat "${logs[@]}" </dev/null

  local total=${#selected[@]}
  echo "== summary"
  for name in "${selected[@]}"; do
    result=$(<"$results/$name")
    printf '%-24s %s\n' "$name" "$result"
    case $result in
      passed*) passed+=("$name") ;;
      SKIPPED) skipped+=("$name") ;;
      *) failed+=("$name") ;;
    esac
  done
  if ((${#failed[@]} > 0)); then
    echo "== ${#failed[@]} of $total checks FAILED in $SECONDS s:" \
      "repeat them with \`$0 ${failed[*]}\`"
    return 1
  elif ((${#skipped[@]} > 0)); then
    echo "== ${#passed[@]} of $total checks passed in $SECONDS s; SKIPPED: ${skipped[*]}"
    ((${#passed[@]} > 0))
  else
    echo "== all $total checks passed in $SECONDS s"
  fi
}
