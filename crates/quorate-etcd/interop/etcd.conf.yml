# The settings of etcd's sample file, which most guides copy. `etcdctl.py` fills in the paths and
# addresses.
name: '{name}'
data-dir: {data-dir}
wal-dir: {data-dir}/wal
snapshot-count: 5000
heartbeat-interval: 100
election-timeout: 1000
quota-backend-bytes: 0
listen-peer-urls: '{listen-peer-urls}'
listen-client-urls: '{listen-client-urls}'
max-snapshots: 3
max-wals: 5
cors:
initial-advertise-peer-urls: '{initial-advertise-peer-urls}'
advertise-client-urls: '{advertise-client-urls}'
discovery:
discovery-fallback: 'proxy'
discovery-proxy:
discovery-srv:
initial-cluster: '{initial-cluster}'
initial-cluster-token: '{initial-cluster-token}'
initial-cluster-state: '{initial-cluster-state}'
strict-reconfig-check: false
enable-v2: true
enable-pprof: true
proxy: 'off'
proxy-failure-wait: 5000
proxy-refresh-interval: 30000
proxy-dial-timeout: 1000
proxy-write-timeout: 5000
proxy-read-timeout: 0
client-transport-security:
  cert-file: '{cert-file}'
  key-file: '{key-file}'
  client-cert-auth: true
  trusted-ca-file: '{trusted-ca-file}'
  auto-tls: true
peer-transport-security:
  cert-file: '{peer-cert-file}'
  key-file: '{peer-key-file}'
  client-cert-auth: true
  trusted-ca-file: '{peer-trusted-ca-file}'
  auto-tls: true
debug: false
logger: zap
log-outputs: [stderr]
force-new-cluster: false
auto-compaction-mode: periodic
auto-compaction-retention: "1"
