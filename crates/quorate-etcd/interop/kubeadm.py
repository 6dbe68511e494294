#!/usr/bin/env -S python3 -B
"""Runs the preflight check of kubeadm, and moves a kube-apiserver from etcd and back to it.

The clusters have three members and mutual TLS, and each move is a snapshot. If `--server` is an
etcd, kubeadm needs 3.5.24 or later. Needs Debian, openssl and micromamba.
"""

import contextlib
import json
import re
import ssl
import urllib.error

import packages
from cluster import (
    ADDRESS,
    Cluster,
    argument_parser,
    eventually,
    expect,
    expect_error,
    expect_in,
    free_port,
    http_request,
    run_steps,
)

VERSION, TOKEN = "1.34.3", "interop"
arguments = argument_parser(__doc__).parse_args()
PROGRAMS = packages.conda_forge(arguments.cache / "kubernetes-server",
                                f"kubernetes-server=={VERSION}")
ETCD, ETCDCTL, ETCDUTL = [packages.etcd_3_5(arguments.cache, program)
                          for program in ("etcd", "etcdctl", "etcdutl")]
NAMESPACE = "/api/v1/namespaces/default"
WIDGETS = "/apis/example.test/v1/namespaces/default/widgets"
WIDGET_DEFINITION = {
    "group": "example.test",
    "scope": "Namespaced",
    "names": {"plural": "widgets", "kind": "Widget"},
    "versions": [{"name": "v1", "served": True, "storage": True, "schema": {
        "openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}}],
}


def etcd_complaints_of_kubeadm(cluster):
    """Runs all preflight checks of `kubeadm init`, and returns the failures about etcd."""
    certificate, key = cluster.certificate("client")
    external = {"endpoints": [member.client_url for member in cluster.members],
                "caFile": str(cluster.authority), "certFile": str(certificate), "keyFile": str(key)}
    version = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
    documents = [
        {"kind": "InitConfiguration", "localAPIEndpoint": {"advertiseAddress": "192.0.2.1"},
         "nodeRegistration": {"name": "node", "criSocket": f"unix://{cluster.folder}/no-runtime"}},
        {"kind": "ClusterConfiguration", "kubernetesVersion": f"v{VERSION}",
         "etcd": {"external": external}},
    ]
    file = cluster.folder / "kubeadm.yml"
    file.write_text("\n---\n".join(json.dumps(version | document) for document in documents))
    # This machine is no node of Kubernetes, so other checks fail. All failures become warnings.
    command = [PROGRAMS / "kubeadm", "init", "phase", "preflight", f"--config={file}", "--dry-run",
               "--ignore-preflight-errors=all", "--v=1"]
    variables = {"KUBEADM_INIT_DRYRUN_DIR": str(cluster.folder), "PATH": str(PROGRAMS)}
    expect(cluster.spawn(command, "kubeadm.log", variables).wait(300), 0)
    output = (cluster.folder / "kubeadm.log").read_text()
    expect_in("validating the external etcd version", output)
    return re.findall(r"\[WARNING ExternalEtcd.*", output)


class ApiServer:
    """A kube-apiserver, and the cluster that stores its objects."""

    def __init__(self, cluster):
        self.cluster, self.folder, self.port = cluster, cluster.folder, free_port()
        self.certificate, self.key = cluster.certificate("m4")
        self.context = ssl.create_default_context(cafile=cluster.authority)
        (self.folder / "tokens").write_text(f"{TOKEN},admin,admin,system:masters\n")

    def start(self):
        certificate, key = self.cluster.certificate("client")
        flags = {
            "etcd-servers": ",".join(member.client_url for member in self.cluster.members),
            "etcd-cafile": self.cluster.authority,
            "etcd-certfile": certificate,
            "etcd-keyfile": key,
            "bind-address": ADDRESS,
            "advertise-address": "192.0.2.1",
            "secure-port": self.port,
            "tls-cert-file": self.certificate,
            "tls-private-key-file": self.key,
            "token-auth-file": self.folder / "tokens",
            "authorization-mode": "RBAC",
            "service-account-issuer": "https://example.test",
            "service-account-key-file": self.certificate,
            "service-account-signing-key-file": self.key,
            "service-cluster-ip-range": "10.96.0.0/24",
            # Without these two, each start changes a lease and the endpoints of the API server.
            "endpoint-reconciler-type": "none",
            "feature-gates": "APIServerIdentity=false",
        }
        command = [PROGRAMS / "kube-apiserver", *[f"--{name}={flags[name]}" for name in flags]]
        self.process = self.cluster.spawn(command, "kube-apiserver.log")

        def check():
            if self.process.poll() is not None:
                raise RuntimeError(f"kube-apiserver exited with {self.process.returncode}")
            self.open("/readyz").close()

        eventually(check, 300)

    def open(self, path, body=None, method=None):
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
        url = f"https://{ADDRESS}:{self.port}{path}"
        return http_request(url, body, method, headers, self.context)

    def call(self, path, body=None, method=None):
        with self.open(path, body, method) as response:
            return json.load(response)

    def create(self, path, name, **fields):
        return self.call(path, {"metadata": {"name": name}, **fields})

    def objects(self):
        """Returns all stored objects of all resources, by their paths."""
        groups = self.call("/apis")["groups"]
        roots = ["/api/v1"] + [f"/apis/{g['preferredVersion']['groupVersion']}" for g in groups]
        paths = [f"{root}/{resource['name']}" for root in roots
                 for resource in self.call(root)["resources"] if "watch" in resource["verbs"]]
        return {(path, item["metadata"].get("namespace"), item["metadata"]["name"]): item
                for path in paths for item in self.call(path)["items"]}

    def write(self, name):
        """Creates, changes and deletes objects, and checks that a watch reports it."""
        maps = f"{NAMESPACE}/configmaps"
        since = self.call(maps)["metadata"]["resourceVersion"]
        # The condition of this update is a resource version from before the move.
        old = self.call(f"{maps}/shared")
        self.call(f"{maps}/shared", old | {"data": {"writer": name}}, "PUT")
        conflict = expect_error(urllib.error.HTTPError,
                                lambda: self.call(f"{maps}/shared", old, "PUT"))
        expect(conflict.code, 409)
        for number in range(20):
            self.create(maps, f"{name}-{number}", data={"value": name * 100 * number})
        self.call(f"{maps}/{name}-0", method="DELETE")
        with self.open(f"{maps}?watch=true&resourceVersion={since}") as stream:
            events = [json.loads(stream.readline())["type"] for _ in range(22)]
        expect(events, ["MODIFIED"] + ["ADDED"] * 20 + ["DELETED"])
        self.create(f"{NAMESPACE}/secrets", name, stringData={"large": name * 50_000})
        self.create(f"{NAMESPACE}/services", name, spec={"ports": [{"port": 80}]})
        self.create(WIDGETS, name, apiVersion="example.test/v1", kind="Widget", size=len(name))
        # The key of an event has a lease.
        self.create(f"{NAMESPACE}/events", name, involvedObject={"namespace": "default"})

    def move_to(self, new):
        """Moves all data to a new cluster, and checks that each object is the same there."""
        old, before, file = self.cluster, self.objects(), new.folder / "snapshot.db"
        self.process.kill()
        self.process.wait()
        save = [ETCDCTL, *old.client_flags(old.members[:1]), "snapshot", "save", file]
        expect(old.spawn(save, "etcdctl.log").wait(120), 0)
        for member in old.members:
            member.kill()
        new.restore([ETCDUTL, "snapshot"] if new.is_etcd else [new.server], file)
        self.cluster = new
        self.start()
        after = eventually(self.objects)
        expect(sorted(before.keys() ^ after.keys(), key=str), [])
        for path in before:
            expect(after[path], before[path])
        print(f"{len(before)} objects are equal, with their resource versions")


def kubeadm_accepts_the_members():
    with Cluster(arguments.server) as cluster:
        cluster.start()
        expect(etcd_complaints_of_kubeadm(cluster), [])


def kubeadm_refuses_an_old_etcd():
    source.start()
    expect_in("Current version: 3.5.16", "".join(etcd_complaints_of_kubeadm(source)))


def api_server_writes_to_etcd():
    server.start()
    server.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", "widgets.example.test",
                  spec=WIDGET_DEFINITION)
    eventually(lambda: server.call(WIDGETS))
    eventually(lambda: server.call(NAMESPACE))
    server.create(f"{NAMESPACE}/configmaps", "shared")
    server.write("first")


def api_server_moves_to_the_members():
    server.move_to(clusters.enter_context(Cluster(arguments.server)))
    server.write("second")


def api_server_moves_back_to_etcd():
    server.move_to(clusters.enter_context(Cluster(ETCD)))
    server.write("third")


with contextlib.ExitStack() as clusters:
    source = clusters.enter_context(Cluster(ETCD))
    server = ApiServer(source)
    run_steps([kubeadm_accepts_the_members, kubeadm_refuses_an_old_etcd, api_server_writes_to_etcd,
               api_server_moves_to_the_members, api_server_moves_back_to_etcd])
