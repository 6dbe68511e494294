#!/usr/bin/env bash
# Lets a real API server validate the files in this folder, and checks that it refuses wrong ones.
# No pod runs. Needs OpenSSL 3, the local ports 23790 to 23792, and these programs in PATH:
#
#   micromamba create -p DIR -c conda-forge kubernetes-server kubernetes-client etcd
set -euo pipefail
cd "$(dirname "$0")"

dir=$(mktemp -d)
servers=()
clean_up() {
  if [[ $? != 0 ]]; then tail -n 5 "$dir"/*.log >&2 || true; fi
  # The servers have no data to keep.
  { kill -KILL "${servers[@]}" && wait; } 2>/dev/null || true
  rm -rf "$dir"
}
trap clean_up EXIT

store=http://127.0.0.1:23790 peer=http://127.0.0.1:23791 port=23792
etcd --data-dir "$dir/etcd" --listen-client-urls $store --advertise-client-urls $store \
  --listen-peer-urls $peer >"$dir/etcd.log" 2>&1 &
servers+=($!)

token=$(openssl rand -hex 16)
echo "$token,admin,admin,system:masters" >"$dir/tokens.csv"
openssl genrsa -out "$dir/accounts.key" 2048
kube-apiserver --etcd-servers $store --cert-dir "$dir" --secure-port $port \
  --bind-address 127.0.0.1 --advertise-address 192.0.2.1 --service-cluster-ip-range 10.96.0.0/16 \
  --token-auth-file "$dir/tokens.csv" --authorization-mode RBAC \
  --service-account-issuer https://issuer.example --service-account-key-file "$dir/accounts.key" \
  --service-account-signing-key-file "$dir/accounts.key" >"$dir/kube-apiserver.log" 2>&1 &
servers+=($!)

kubectl=(kubectl --kubeconfig /dev/null --cache-dir "$dir/cache" --token "$token"
  --server "https://127.0.0.1:$port" --certificate-authority "$dir/apiserver.crt")
until "${kubectl[@]}" get --raw /readyz >"$dir/ready.log" 2>&1; do
  kill -0 "${servers[0]}"
  kill -0 "${servers[1]}"
  ((SECONDS < 180))
  sleep 1
done
"${kubectl[@]}" version

apply=("${kubectl[@]}" apply --dry-run=server --validate=strict --warnings-as-errors -f)
"${apply[@]}" .

# refuses FILE EDIT REASON: checks that the server refuses a file after an edit, for this reason.
refuses() {
  local output
  if output=$(sed "$2" "$1" | "${apply[@]}" - 2>&1) || [[ $output != *"$3"* ]]; then
    echo "$1 was not refused with '$3' after $2: $output" >&2
    return 1
  fi
  echo "refused as expected: $output"
}
refuses service.yaml s/publishNotReadyAddresses/publishUnreadyAddresses/ 'unknown field'
refuses statefulset.yaml s/Parallel/Concurrent/ spec.podManagementPolicy
refuses disruption-budget.yaml 's/maxUnavailable: 1/maxUnavailable: -1/' spec.maxUnavailable
echo "the API server accepts all files"
