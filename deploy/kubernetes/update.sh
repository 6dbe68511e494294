#!/usr/bin/env bash
# Replaces each pod of the StatefulSet `store` that differs from its template, and waits until all
# pods are ready. Run it after an update or a rollback. It is safe to interrupt it and run it again.
#
# The script only requests evictions. The API server refuses an eviction while the disruption budget
# needs the pod. All arguments go to kubectl, for example `--namespace staging`.
set -euo pipefail
name=store
kubectl=(kubectl "$@")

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

while true; do
  fields='{.metadata.namespace},{.spec.replicas},{.metadata.generation},'
  fields+='{.status.observedGeneration},{.status.updateRevision}'
  state=$("${kubectl[@]}" get statefulset $name -o jsonpath="$fields")
  IFS=, read -r namespace replicas generation observed revision <<<"$state"
  # Without a budget that covers the pods, the API server would allow every eviction.
  covered=$("${kubectl[@]}" get poddisruptionbudget $name -o jsonpath='{.status.expectedPods}')
  # Each line has the name of a pod that is not stopping, its revision, and its readiness.
  pods=$("${kubectl[@]}" get pods -l app=$name -o go-template='
    {{- range .items}}{{if not .metadata.deletionTimestamp}}
      {{- .metadata.name}} {{index .metadata.labels "controller-revision-hash"}}
      {{- range .status.conditions}}{{if eq .type "Ready"}} {{.status}}{{end}}{{end}}{{"\n"}}
    {{- end}}{{end}}' | { grep -E "^$name-[0-9]+ " || true; } | sort -r)
  outdated=$(awk -v revision="$revision" 'NF && $2 != revision { print $1 }' <<<"$pods")
  finished=$(grep -c " $revision True$" <<<"$pods" || true)

  if [[ $observed != "$generation" ]]; then
    report "waiting for the controller to read the StatefulSet"
  elif ((${covered:-0} < replicas)); then
    report "waiting for the disruption budget to cover $replicas pods: it covers ${covered:-0}"
  elif [[ -z $outdated ]] && ((finished >= replicas)); then
    echo "all $replicas pods are up to date and ready"
    exit 0
  else
    progress="waiting: $finished of $replicas pods are up to date and ready" refused=
    for pod in $outdated; do
      if evict "$pod"; then
        progress="evicted $pod" refused=
        break
      fi
      refused+=" $pod"
    done
    report "$progress${refused:+, and the disruption budget protects$refused}"
  fi
  sleep 2
done
