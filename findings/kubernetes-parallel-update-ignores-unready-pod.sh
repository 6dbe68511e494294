#!/usr/bin/env bash
# Kubernetes 1.34.3: the rolling update of a StatefulSet with `podManagementPolicy: Parallel`
# deletes a ready pod while another pod is not ready, although the disruption budget forbids that.
#
# The controller waits only for pods with higher ordinals (kubernetes/kubernetes#96218), and deletes
# pods without the eviction API. So an update can stop two of three pods. `OrderedReady` waits.
# Seen in December 2026. Needs micromamba, OpenSSL 3 and the ports 25790 to 25792; takes about a
# minute. No kubelet runs: the script sets the status of the pods. Prints:
#
#   OrderedReady: pod 0 is not ready, the budget allows 0 disruptions, the update deletes: no pod
#   Parallel: pod 0 is not ready, the budget allows 0 disruptions, the update deletes: parallel-2
set -euo pipefail
dir=$(mktemp -d)
trap '{ kill -KILL $(jobs -p) && wait; } 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
if [[ -f ~/.condarc ]]; then export CONDARC=${CONDARC:-~/.condarc}; fi
export HOME=$dir MAMBA_ROOT_PREFIX=$dir/mamba KUBECONFIG=$dir/kubeconfig PATH=$dir/env/bin:$PATH
micromamba create --yes --quiet --prefix "$dir/env" --override-channels --channel conda-forge \
  kubernetes-server==1.34.3 kubernetes-client==1.34.3 etcd==3.4.16 >/dev/null

# retry COMMAND...: repeats a command until it succeeds, for up to two minutes.
retry() {
  local deadline=$((SECONDS + 120))
  until "$@" >retry.log 2>&1; do
    ((SECONDS < deadline)) || { cat retry.log >&2; exit 1; }
    sleep 0.5
  done
}
store=http://127.0.0.1:25790 token=$(openssl rand -hex 16)
etcd --listen-client-urls $store --advertise-client-urls $store \
  --listen-peer-urls http://127.0.0.1:25791 >etcd.log 2>&1 &
echo "$token,admin,admin,system:masters" >tokens.csv
openssl genrsa -out accounts.key 2048
kube-apiserver --etcd-servers $store --cert-dir . --secure-port 25792 --bind-address 127.0.0.1 \
  --advertise-address 192.0.2.1 --service-cluster-ip-range 10.96.0.0/16 \
  --token-auth-file tokens.csv --authorization-mode RBAC \
  --disable-admission-plugins ServiceAccount \
  --service-account-issuer https://issuer.example --service-account-key-file accounts.key \
  --service-account-signing-key-file accounts.key >apiserver.log 2>&1 &
{
  kubectl config set-cluster a --server https://127.0.0.1:25792 \
    --certificate-authority apiserver.crt
  kubectl config set-credentials a --token "$token"
  kubectl config set-context a --cluster a --user a
  kubectl config use-context a
} >/dev/null
retry kubectl get --raw /readyz
retry kubectl get namespace default
kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 \
  --controllers statefulset,disruption >controllers.log 2>&1 &

set_ready() {
  retry kubectl patch pod "$1" --subresource status --type merge \
    -p '{"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "'"$2"'"}]}}'
}
wait_for() { retry kubectl wait "$1" --for "jsonpath={.status.$2}=$3"; }
pods() {
  kubectl get pods -l "app=$name" --no-headers -o custom-columns=:metadata.name,:metadata.uid
}
for policy in OrderedReady Parallel; do
  name=${policy,,}
  kubectl create -f - >/dev/null <<END
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: $name}
spec:
  replicas: 3
  podManagementPolicy: $policy
  selector: {matchLabels: {app: $name}}
  template:
    metadata: {labels: {app: $name}}
    spec: {containers: [{name: app, image: "app:1"}]}
END
  kubectl create poddisruptionbudget "$name" --selector "app=$name" --max-unavailable 1 >/dev/null
  for ordinal in 0 1 2; do set_ready "$name-$ordinal" True; done
  wait_for "statefulset/$name" readyReplicas 3
  wait_for "poddisruptionbudget/$name" currentHealthy 3
  set_ready "$name-0" False
  wait_for "statefulset/$name" readyReplicas 2
  wait_for "poddisruptionbudget/$name" currentHealthy 2
  allowed=$(kubectl get poddisruptionbudget "$name" -o jsonpath='{.status.disruptionsAllowed}')
  before=$(pods)
  kubectl set image "statefulset/$name" app=app:2 >/dev/null
  wait_for "statefulset/$name" observedGeneration 2
  sleep 3
  deleted=$(comm -23 <(echo "$before") <(pods) | awk '{ print $1 }')
  echo "$policy: pod 0 is not ready, the budget allows $allowed disruptions," \
    "the update deletes: ${deleted:-no pod}"
  seen+="$allowed:$deleted;"
done
[[ $seen == "0:;0:parallel-2;" ]] || { echo "Kubernetes has changed" >&2; exit 1; }
