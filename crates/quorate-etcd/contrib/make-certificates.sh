#!/bin/sh
# Makes the certificates of a cluster, with OpenSSL 3.
#
#   make-certificates.sh DIR NAME=HOST[,HOST].. ..
#   make-certificates.sh tls a=10.0.0.1 b=10.0.0.2 c=10.0.0.3,etcd.example.org
#
# Each HOST is a name or an IP address at which members or clients reach the member NAME. Members
# and clients have separate authorities, so that a client cannot act as a member. The files in DIR:
#
#   ca.pem                        trusted-ca-file, and --cacert of etcdctl
#   NAME.pem, NAME.key            cert-file, key-file
#   client.pem, client.key        --cert, --key of etcdctl
#   peer-ca.pem                   peer-trusted-ca-file
#   NAME-peer.pem, NAME-peer.key  peer-cert-file, peer-key-file
#   ca.key, peer-ca.key           needed only by this script: do not copy them to the members
#
# Run it again to add a member, or to renew the certificates after a year. It keeps the authorities.
set -eu

if [ $# -lt 2 ]; then
  echo "usage: $0 DIR NAME=HOST[,HOST].. .." >&2
  exit 2
fi
umask 077
mkdir -p "$1"
cd "$1"
shift

# new FILE DAYS [OPTION].. writes FILE.pem and FILE.key.
new() {
  file=$1 days=$2
  shift 2
  # Without the configuration of the system, a certificate has only the given extensions.
  output=$(openssl req -config /dev/null -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc \
    -days "$days" -subj "/CN=$file" -keyout "$file.key" -out "$file.pem" "$@" 2>&1) || {
    echo "$output" >&2
    exit 1
  }
  chmod 644 "$file.pem"
}

# issue FILE AUTHORITY PURPOSES NAMES
issue() {
  new "$1" 365 -CA "$2.pem" -CAkey "$2.key" -addext basicConstraints=critical,CA:FALSE \
    -addext keyUsage=critical,digitalSignature -addext "extendedKeyUsage=$3" \
    -addext "subjectAltName=$4"
}

for authority in ca peer-ca; do
  [ -f $authority.pem ] || new $authority 3650 -addext basicConstraints=critical,CA:TRUE \
    -addext keyUsage=critical,keyCertSign
done
issue client ca clientAuth DNS:client

for member in "$@"; do
  name=${member%%=*}
  names=DNS:$name
  for host in $(echo "${member#*=}" | tr , ' '); do
    case $host in
      *:*) names=$names,IP:$host ;;
      *[!0-9.]*) names=$names,DNS:$host ;;
      *) names=$names,IP:$host ;;
    esac
  done
  issue "$name" ca serverAuth "$names,DNS:localhost,IP:127.0.0.1"
  issue "$name-peer" peer-ca serverAuth,clientAuth "$names"
done
