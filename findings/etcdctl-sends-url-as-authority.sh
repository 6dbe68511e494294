#!/usr/bin/env bash
# etcdctl 3.4.23: without TLS, `endpoint status` sends the whole URL as the :authority of HTTP/2.
#
# That is not a valid authority (RFC 9113, 8.3.1). etcd accepts it, but a server or a proxy that
# checks it resets the stream with PROTOCOL_ERROR, while `get` works. `defrag` and `snapshot save`
# connect in the same way. Name the endpoint without "http://", or use etcdctl 3.5.
# Seen in December 2026. Needs Debian 12 and Python 3; takes about 10 s. Prints:
#
#   get a: 127.0.0.1:32379
#   endpoint status: http://127.0.0.1:32379
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
apt-get -qq -oAPT::Sandbox::User=root download 'etcd-client=3.4.23-*'
dpkg -x ./*.deb .
python3 -m venv venv
venv/bin/pip -q --disable-pip-version-check install h2==4.1.0
cat >check.py <<'END'
import queue
import socket
import subprocess
import threading

import h2.config
import h2.connection
import h2.events

authorities = queue.Queue()

def serve(client):
    connection = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
    connection.initiate_connection()
    try:
        while data := client.recv(4096):
            for event in connection.receive_data(data):
                if isinstance(event, h2.events.RequestReceived):
                    authorities.put(dict(event.headers)[b":authority"].decode())
            client.sendall(connection.data_to_send())
    except OSError:
        pass

def accept(server):
    while True:
        threading.Thread(target=serve, args=[server.accept()[0]], daemon=True).start()

threading.Thread(target=accept, args=[socket.create_server(("127.0.0.1", 32379))], daemon=True).start()
seen = []
for line in "get a", "endpoint status":
    etcdctl = subprocess.Popen(["usr/bin/etcdctl", "--endpoints=http://127.0.0.1:32379", *line.split()])
    seen.append(authorities.get(timeout=10))
    etcdctl.kill()
    print(f"{line}: {seen[-1]}")
assert seen == ["127.0.0.1:32379", "http://127.0.0.1:32379"], "etcdctl has changed"
END
venv/bin/python check.py
