#!/usr/bin/env bash
# Replaces each pod of the StatefulSet `store` that differs from its template, and waits until all
# pods are ready. Run it after an update or a rollback. It is safe to interrupt it and run it again.
#
# The script requests evictions. The API server refuses an eviction while the disruption budget
# needs the pod. The budget knows only readiness, so the script also keeps a pod with a working member
# while an alarm says that the others may not form a quorum. `--ignore-alarms` turns that off. All
# other arguments go to kubectl, for example `--namespace staging`.
#
# A pod is *held* if its member works, but its application keeps it unready. The budget counts such
# a pod as down, so it refuses every eviction while two pods are held. The script then deletes one.
#
# The API server must reach the port of the probes, where the script reads the state of each member.
# The script needs these permissions in the namespace:
#
#   API group  resource              verbs
#   apps       statefulsets          get
#   policy     poddisruptionbudgets  get
#   ""         pods                  list delete
#   ""         pods/eviction         create
#   ""         pods/proxy            get
set -euo pipefail
name=store
container=store
probes_port=7002
# After a restart, the members need several election timeouts to notice a cut link or a lag.
# If you have raised the election timeout, set this to ten election timeouts.
watch_seconds=10

kubectl=(kubectl)
checks_alarms=true
for argument in "$@"; do
  if [[ $argument == --ignore-alarms ]]; then checks_alarms=false; else kubectl+=("$argument"); fi
done

# report TEXT: prints the text, unless it repeats the previous one.
report() {
  if [[ $1 != "${reported:-}" ]]; then echo "$1"; fi
  reported=$1
}

# evict POD: fails if the budget refuses the eviction. Exits after any other error.
evict() {
  local output
  if output=$("${kubectl[@]}" create --raw "/api/v1/namespaces/$namespace/pods/$1/eviction" -f - \
    2>&1 <<<'{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "'"$1"'"}}'); then
    return 0
  fi
  case $output in
    *"(TooManyRequests)"* | *"(NotFound)"* | *"(Conflict)"*) return 1 ;;
    *) echo "cannot evict $1: $output" >&2 && exit 1 ;;
  esac
}

# get_path POD PATH FLAG...: prints what a pod serves on its port for probes, or why it has failed.
get_path() {
  "${kubectl[@]}" get --request-timeout 5s "${@:3}" \
    --raw "/api/v1/namespaces/$namespace/pods/$1:$probes_port/proxy/$2" 2>&1
}

# member_state POD: prints `held` or `failed` for an unready pod, or why its state is unknown.
#
# The status 503 can also come from the API server or from a proxy, while the member votes. Only the
# body shows that the member has answered, and kubectl prints the body only at this verbosity.
member_state() {
  local output
  if grep -q "^$1 .* stopped$" <<<"$pods"; then
    echo failed
  elif output=$(get_path "$1" ready/member -v=8); then
    echo held
  elif [[ $output == *"not ready: see"* ]]; then
    echo failed
  else
    echo "cannot tell whether the member of $1 works: $(tail -n 1 <<<"$output")"
  fi
}

# find_risks POD...: prints a line for each reason why the restart of a pod could stop the writes.
find_risks() {
  local pod output kind
  for pod in "$@"; do
    if ! output=$(get_path "$pod" metrics); then
      echo "  cannot read the alarms of $pod (needs QUORATE_METRICS and pods/proxy): $output"
    elif ! grep -q '^quorate_alarm{' <<<"$output"; then
      echo "  cannot read the alarms of $pod: its metrics lack quorate_alarm"
    fi
    # A member without a Raft leader knows of no cut and no lag, but its pod can still be ready.
    for kind in link_cut voter_lagging not_ready; do
      if grep -q "^quorate_alarm{.*kind=\"$kind\".*} 1" <<<"$output"; then
        echo "  $pod has the alarm $kind: see \`quorate status\`"
      fi
    done
  done
}

# Since when all pods are ready or held, and without these alarms. It is empty while they are not.
healthy_since=
while true; do
  fields='{.metadata.namespace},{.spec.replicas},{.metadata.generation},'
  fields+='{.status.observedGeneration},{.status.updateRevision}'
  state=$("${kubectl[@]}" get statefulset $name -o jsonpath="$fields")
  IFS=, read -r namespace replicas generation observed revision <<<"$state"
  # Without a budget that covers the pods, the API server would allow every eviction.
  covered=$("${kubectl[@]}" get poddisruptionbudget $name -o jsonpath='{.status.expectedPods}')
  # Each line has the name of a pod that is not stopping, its revision, and its readiness. It ends
  # with `stopped` if the container does not run, or has not passed its startup probe.
  pods=$("${kubectl[@]}" get pods -l app=$name -o go-template='
    {{- range .items}}{{if not .metadata.deletionTimestamp}}
      {{- .metadata.name}} {{index .metadata.labels "controller-revision-hash"}}
      {{- range .status.conditions}}{{if eq .type "Ready"}} {{.status}}{{end}}{{end}}
      {{- range .status.containerStatuses}}
        {{- if and (eq .name "'$container'") (not .started)}} stopped{{end}}
      {{- else}} stopped{{end}}{{"\n"}}
    {{- end}}{{end}}' | { grep -E "^$name-[0-9]+ " || true; } | sort -r)
  outdated=$(awk -v revision="$revision" 'NF && $2 != revision { print $1 }' <<<"$pods")
  finished=$(grep -c " $revision True$" <<<"$pods" || true)
  count=$(grep -c . <<<"$pods" || true)
  unready=$(awk 'NF && $3 != "True" { print $1 }' <<<"$pods")

  # The unready pods that are held, and those whose member does not work. Spaces surround each name.
  # Any other unready pod may have a voter that the quorum needs, and has a line in `unknown`.
  held=' ' failed=' ' unknown=
  for pod in $unready; do
    if $checks_alarms; then state=$(member_state "$pod"); else state=failed; fi
    case $state in
      held) held+="$pod " ;;
      failed) failed+="$pod " ;;
      *) unknown+=$'\n'"  $state" ;;
    esac
  done
  # A working member is replaced only while all members work, and an unready one comes first.
  candidates=
  if $checks_alarms && [[ $failed == ' ' && -z $unknown ]] && ((count >= replicas)); then
    for pod in $outdated; do
      if [[ $held == ' ' || $held == *" $pod "* ]]; then candidates+=" $pod"; fi
    done
  fi

  risks=
  checked_at=$SECONDS
  if [[ -n $candidates ]]; then
    # shellcheck disable=SC2046 # The names of pods have no spaces.
    risks=$(find_risks $(cut -d ' ' -f 1 <<<"$pods"))
    if [[ -n $risks ]]; then healthy_since=; else healthy_since=${healthy_since:-$checked_at}; fi
  else
    healthy_since=
  fi

  if [[ $observed != "$generation" ]]; then
    report "waiting for the controller to read the StatefulSet"
  elif ((${covered:-0} < replicas)); then
    report "waiting for the disruption budget to cover $replicas pods: it covers ${covered:-0}"
  elif [[ -z $outdated ]] && ((finished >= replicas)); then
    echo "all $replicas pods are up to date and ready"
    exit 0
  elif [[ -n $risks ]]; then
    report "waiting, because a restart could stop the writes (--ignore-alarms continues):
$risks"
  elif [[ -n $healthy_since ]] && ((checked_at - healthy_since < watch_seconds)); then
    report "all members work: watching their alarms for $watch_seconds s"
  else
    progress="waiting: $finished of $replicas pods are up to date and ready" refused=
    for pod in $outdated; do
      # Another pod is unready, but the budget can still allow the eviction of this working member:
      # if this pod is held, or if the other one has become ready just now.
      if $checks_alarms && [[ $failed != *" $pod "* && "$candidates " != *" $pod "* ]]; then
        refused+=" $pod"
        continue
      fi
      if evict "$pod"; then
        progress="evicted $pod" refused= healthy_since=
        break
      fi
      # No drain can stop another pod meanwhile, because the budget refuses it too.
      if [[ $held == *" $pod "* ]] && (($(wc -w <<<"$held") > 1)); then
        "${kubectl[@]}" delete pod "$pod" --wait=false --ignore-not-found >/dev/null
        progress="deleted $pod, because several pods are held" refused= healthy_since=
        break
      fi
      refused+=" $pod"
    done
    if [[ -n $unknown && -n $refused ]]; then
      report "waiting, because a restart could stop the writes (--ignore-alarms continues):$unknown"
    else
      report "$progress${refused:+, and the disruption budget protects$refused}"
    fi
  fi
  sleep 2
done
