#!/usr/bin/env bash
# Prints the Secret with a new certificate for the members. Needs OpenSSL 3.
#
#   certificates.sh DIR | kubectl apply -f -
#
# DIR keeps the authorities, which are created at the first call, and receives `operator.pem` and
# `operator.key` for the program `quorate`. The members' authority must sign no clients: each of
# its certificates can become a member.
set -euo pipefail
umask 077
mkdir -p "${1:?usage: certificates.sh DIR}"
cd "$1"

new=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc)
if [[ ! -e ca.pem ]]; then
  "${new[@]}" -days 3650 -subj "/CN=store members" -keyout ca.key -out ca.pem
fi
if [[ ! -e operators.pem ]]; then
  "${new[@]}" -days 3650 -subj "/CN=store operators" -keyout operators.key -out operators.pem
fi
"${new[@]}" -days 365 -subj /CN=operator -addext basicConstraints=critical,CA:FALSE \
  -CA operators.pem -CAkey operators.key -keyout operator.key -out operator.pem
# All pods of a StatefulSet mount the same Secret, so the certificate has the names of all 32
# possible members. It needs no addresses.
names=$(printf 'DNS:store-%s,' {0..31})
"${new[@]}" -days 365 -subj /CN=store -addext "subjectAltName=${names%,}" \
  -addext basicConstraints=critical,CA:FALSE -CA ca.pem -CAkey ca.key \
  -keyout member.key -out member.pem

cat <<SECRET
apiVersion: v1
kind: Secret
metadata:
  name: store-tls
data:
SECRET
for file in ca.pem member.pem member.key operators.pem; do
  echo "  $file: $(openssl base64 -A -in "$file")"
done
