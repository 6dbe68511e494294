#!/usr/bin/env python3
"""Checks updates, rollbacks, services and resources with the real controllers of Kubernetes.

No container runs: this script sets the status of the pods, as a kubelet does, and serves their
metrics. `update.sh` has only the permissions that its header lists.

The check installs Kubernetes and etcd from conda-forge into `target/interop`. Needs openssl and
micromamba.
"""

import argparse
import contextlib
import http.server
import json
import os
import re
import secrets
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.dont_write_bytecode = True
sys.path.insert(0, str(HERE.parents[1] / "crates/quorate-etcd/interop"))

import packages
from cluster import TARGET, eventually, free_port

PACKAGES = ["kubernetes-server==1.34.3", "kubernetes-client==1.34.3", "etcd==3.4.16"]
PODS = ["store-0", "store-1", "store-2"]
OLD, NEW = "1.0", "2.0"
QUORUM = 2
TIMEOUT_SECONDS = 120
# The body with which `/ready/member` fails.
[NOT_READY] = re.findall(r'"(not ready: .*)\\n"',
                         (HERE.parents[1] / "crates/quorate-tcp/src/http/mod.rs").read_text())
# Longer than `update.sh` waits for a pod.
HANG_SECONDS = 7


def start(stack, log, *command):
    """Starts a process that writes to the file `log`, and that ends with `stack`."""
    with open(log, "w") as output:
        process = subprocess.Popen([str(word) for word in command], stdout=output, stderr=output)
    stack.callback(process.wait)
    stack.callback(process.kill)
    return process


def documented_rules():
    """Returns the permissions in the header of `update.sh`, as the rules of a role."""
    script = (HERE / "update.sh").read_text()
    rows = re.findall(r"^#   (\S+) +([a-z/]+)  +([a-z ]+)$", script, re.MULTILINE)
    return [{"apiGroups": [group.strip('"')], "resources": [resource], "verbs": verbs.split()}
            for group, resource, verbs in rows]


class PodMetrics(http.server.BaseHTTPRequestHandler):
    """Answers for the pods, as the HTTP proxy of the API server."""

    def do_GET(self):
        path = self.headers["X-Forwarded-Uri"]
        [name] = [name for name in PODS if f"/pods/{name}:7002/proxy/" in path]
        store = self.server.store
        fault = "reset" if store.has_crashed(name) else store.faults.get(name)
        if fault == "hang":
            return time.sleep(HANG_SECONDS)
        if fault == "reset":
            return None
        if fault:
            return self.send_error(fault)
        if path.endswith("/ready/member"):
            works = store.works(name)
            self.send_response(200 if works else 503)
            self.send_header("Content-Type", "text/plain; charset=utf-8")
            self.end_headers()
            return self.wfile.write(f"{'ready' if works else NOT_READY}\n".encode())
        raised = store.alarms.get(name, [])
        store.scrapes += 1
        if raised is None:
            return self.send_error(404)
        self.send_response(200)
        self.end_headers()
        for kind in ["slow_call", "voter_lagging", "link_cut", "not_ready", "halted"]:
            labels = f'cluster="1",member="{name}",kind="{kind}"'
            self.wfile.write(f"quorate_alarm{{{labels}}} {int(kind in raised)}\n".encode())

    def log_message(self, *_):
        pass


class ControlPlane:
    """Runs etcd, the API server and the controller manager, with the default feature gates."""

    def __init__(self, stack, folder):
        self.folder, self.token, port = folder, secrets.token_hex(16), free_port()
        self.url, self.authority = f"https://127.0.0.1:{port}", folder / "apiserver.crt"
        store, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
        key, tokens, config = folder / "accounts.key", folder / "tokens.csv", folder / "kubeconfig"
        packages.run("openssl", "genrsa", "-out", key, 2048)
        updater_token = secrets.token_hex(16)
        tokens.write_text(f"{self.token},admin,admin,system:masters\n{updater_token},updater,2\n")
        server = {"server": self.url, "certificate-authority": str(self.authority)}
        config.write_text(json.dumps({
            "apiVersion": "v1", "kind": "Config", "current-context": "check",
            "clusters": [{"name": "check", "cluster": server}],
            "users": [{"name": "check", "user": {"token": self.token}},
                      {"name": "updater", "user": {"token": updater_token}}],
            "contexts": [{"name": "check", "context": {"cluster": "check", "user": "check"}}]}))
        os.environ.update(KUBECONFIG=str(config), KUBECACHEDIR=str(folder / "cache"))

        start(stack, folder / "etcd.log", "etcd", "--data-dir", folder / "etcd",
              "--listen-client-urls", store, "--advertise-client-urls", store,
              "--listen-peer-urls", peer)
        self.metrics = http.server.ThreadingHTTPServer(("127.0.0.1", 0), PodMetrics)
        threading.Thread(target=self.metrics.serve_forever, daemon=True).start()
        start(stack, folder / "kube-apiserver.log", "env", "NO_PROXY=localhost",
              f"HTTP_PROXY=http://127.0.0.1:{self.metrics.server_port}",
              "kube-apiserver", "--etcd-servers", store,
              "--cert-dir", folder, "--secure-port", port, "--bind-address", "127.0.0.1",
              "--advertise-address", "192.0.2.1", "--service-cluster-ip-range", "10.96.0.0/16",
              "--token-auth-file", tokens, "--authorization-mode", "RBAC",
              "--disable-admission-plugins", "ServiceAccount",
              "--service-account-issuer", "https://issuer.example",
              "--service-account-key-file", key, "--service-account-signing-key-file", key)
        eventually(lambda: self.call("POST", "/api/v1/nodes", {"metadata": {"name": "node"}}),
                   TIMEOUT_SECONDS)
        eventually(lambda: self.call("GET", "/readyz"), TIMEOUT_SECONDS)
        start(stack, folder / "kube-controller-manager.log", "kube-controller-manager",
              "--kubeconfig", config, "--leader-elect=false", "--secure-port", 0,
              "--controllers", "statefulset,disruption,endpointslice")

    def call(self, method, path, body=None):
        """Sends a request to the API server, and returns the object in the response."""
        kind = "merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": f"application/{kind}"}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, data, headers, method=method)
        tls = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=self.authority))
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), tls)
        with opener.open(request, timeout=TIMEOUT_SECONDS) as response:
            text = response.read()
        return json.loads(text) if text.startswith(b"{") else None


def version_of(pod):
    return pod["spec"]["containers"][0]["image"].rpartition(":")[2]


def is_stopping(pod):
    return "deletionTimestamp" in pod["metadata"]


def is_ready(pod):
    conditions = {item["type"]: item["status"] for item in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and not is_stopping(pod)


class Store:
    """The manifests in a namespace of their own. Fails as soon as too few members work."""

    def __init__(self, stack, plane, manifests, namespace):
        self.stack, self.plane, self.manifests, self.namespace = stack, plane, manifests, namespace
        self.log = plane.folder / f"{namespace}.log"
        self.updater, self.pods, self.needed = None, {}, 0
        # A pod with one of these pairs of name and version does not become ready.
        self.broken = set()
        # Such a pod does not become ready either, but its member works.
        self.held = set()
        # The container of such a pod exits at each start.
        self.crashing = set()
        # What the API server gets from the probes of a pod: "hang", "reset" or a status of a proxy.
        self.faults = {}
        # The kinds of the alarms of each pod, or `None` for a pod that serves no metrics.
        self.alarms = {}
        self.scrapes = 0
        plane.metrics.store = self
        # The API server refuses a pod that violates this level, and warns about its template.
        modes = ["enforce", "warn"]
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in modes}
        metadata = {"name": namespace, "labels": labels}
        plane.call("POST", "/api/v1/namespaces", {"metadata": metadata})
        self.grant(documented_rules())
        self.kubectl("create", "rolebinding", "updater", "--role=updater", "--user=updater")
        self.kubectl("apply", "--warnings-as-errors", "-f", manifests)
        self.wait_for_ready(dict.fromkeys(PODS, OLD))
        self.needed = QUORUM

    def kubectl(self, *arguments, **options):
        return packages.run("kubectl", "--namespace", self.namespace, *arguments, **options)

    def grant(self, rules):
        """Replaces the permissions of `update.sh`."""
        role = {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role",
                "metadata": {"name": "updater"}, "rules": rules}
        self.kubectl("apply", "-f", "-", input=json.dumps(role))

    def get(self, group, path):
        return self.plane.call("GET", f"{group}/namespaces/{self.namespace}/{path}")

    def run_kubelet(self):
        """Checks the quorum, and moves each pod one step further in its start or its stop."""
        self.pods = {pod["metadata"]["name"]: pod for pod in self.get("/api/v1", "pods")["items"]}
        stopping = [name for name, pod in self.pods.items() if is_stopping(pod)]
        working = [name for name in self.pods if self.works(name)]
        assert len(working) >= self.needed, \
            f"the quorum is lost: working {working}, stopping {stopping}"
        for name, pod in self.pods.items():
            path = f"/api/v1/namespaces/{self.namespace}/pods/{name}"
            is_healthy = (name, version_of(pod)) not in self.broken | self.held | self.crashing
            if name in stopping:
                # A real stop takes long enough for the controller of the budget to notice it.
                budgets = self.get("/apis/policy/v1", "poddisruptionbudgets")["items"]
                if not any(name in item["status"].get("disruptedPods", {}) for item in budgets):
                    self.plane.call("DELETE", path, {"gracePeriodSeconds": 0})
            elif "nodeName" not in pod["spec"]:
                binding = {"metadata": {"name": name}, "target": {"name": "node"}}
                self.plane.call("POST", f"{path}/binding", binding)
            elif pod["status"]["phase"] == "Pending" or is_ready(pod) != is_healthy:
                ready = is_healthy and pod["status"]["phase"] == "Running"
                address = f"10.0.0.{PODS.index(name) + 1}"
                containers = [{"name": "sidecar", "started": True},
                              {"name": "store", "started": not self.has_crashed(name)}]
                self.plane.call("PATCH", f"{path}/status", {"status": {
                    "containerStatuses": containers,
                    "phase": "Running", "podIP": address, "podIPs": [{"ip": address}],
                    "conditions": [{"type": "Ready", "status": str(ready)}]}})

    def wait(self, what, condition):
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            self.run_kubelet()
            if condition():
                return self.run_kubelet()
            assert time.monotonic() < deadline, f"timed out waiting for {what}"
            time.sleep(0.3)

    def works(self, name):
        """Returns whether the member of a pod is ready, even if its application is not."""
        pod = self.pods.get(name)
        if not pod or is_stopping(pod) or pod["status"]["phase"] != "Running":
            return False
        return (name, version_of(pod)) not in self.broken | self.crashing

    def has_crashed(self, name):
        return name in self.pods and (name, version_of(self.pods[name])) in self.crashing

    def running(self):
        """Returns the version of each pod whose member works."""
        return {name: version_of(pod) for name, pod in self.pods.items() if self.works(name)}

    def ready(self):
        """Returns the version of each ready pod."""
        return {name: version_of(pod) for name, pod in self.pods.items() if is_ready(pod)}

    def wait_for_ready(self, versions):
        self.wait(f"the ready pods {versions}", lambda: self.ready() == versions)

    def wait_for_controller(self):
        def has_acted():
            found = self.get("/apis/apps/v1", "statefulsets/store")
            return found["status"].get("observedGeneration") == found["metadata"]["generation"]

        self.wait("the controller of the StatefulSet", has_acted)

    def fail_pod(self, name):
        """Makes a pod unready in all versions, and waits until the budget counts it."""
        self.broken |= {(name, OLD), (name, NEW)}
        status = lambda: self.get("/apis/policy/v1", "poddisruptionbudgets/store")["status"]
        self.wait(f"{name} to be unready",
                  lambda: name not in self.ready() and status()["currentHealthy"] == QUORUM)

    def apply_new_image(self):
        text = (self.manifests / "statefulset.yaml").read_text()
        self.kubectl("apply", "-f", "-", input=text.replace(f"service:{OLD}", f"service:{NEW}"))
        self.wait_for_controller()

    def start_update(self, *flags):
        """Starts `update.sh`, after it has interrupted any earlier run."""
        if self.updater:
            self.updater.kill()
        self.updater = start(self.stack, self.log, HERE / "update.sh", "-n", self.namespace,
                             "--user", "updater", *flags)

    def wait_for_output(self, text):
        self.wait(f"update.sh to print {text!r}", lambda: text in self.log.read_text())

    def finish_update(self, version):
        self.wait("the end of update.sh", lambda: self.updater.poll() is not None)
        assert self.updater.returncode == 0, "update.sh failed"
        assert self.ready() == dict.fromkeys(PODS, version), f"update.sh left {self.ready()}"

    def endpoints(self, service):
        """Returns the pods and the ports to which a service leads."""
        query = f"endpointslices?labelSelector=kubernetes.io/service-name={service}"
        slices = self.get("/apis/discovery.k8s.io/v1", query)["items"]
        return sorted((endpoint["targetRef"]["name"], port["port"]) for found in slices
                      for endpoint in found["endpoints"] or [] if endpoint["conditions"]["ready"]
                      for port in found["ports"])


def update_completes(store):
    store.alarms = {"store-0": ["slow_call"]}
    store.apply_new_image()
    store.start_update()
    store.finish_update(NEW)


def update_waits_for_an_unready_pod(store):
    store.fail_pod("store-0")
    store.apply_new_image()
    store.start_update()
    store.wait_for_output("evicted store-0")
    store.wait_for_output("protects store-2 store-1\n")
    assert store.ready() == {"store-1": OLD, "store-2": OLD}, store.ready()
    store.broken.clear()
    store.finish_update(NEW)


def rollback_replaces_the_unready_pod_first(store):
    store.broken.add(("store-1", NEW))
    store.apply_new_image()
    store.start_update()
    store.wait("the update to wait at store-1", lambda: (
        store.ready() == {"store-0": OLD, "store-2": NEW} and "store-1" in store.pods
        and version_of(store.pods["store-1"]) == NEW
        and store.pods["store-1"]["status"]["phase"] == "Running"))
    store.wait_for_output("protects store-0\n")
    store.kubectl("rollout", "undo", "statefulset/store")
    store.wait_for_controller()
    store.start_update()
    store.finish_update(OLD)


def update_waits_for_alarms(store):
    store.needed = len(PODS)
    store.alarms = {"store-0": ["link_cut"]}
    store.apply_new_image()
    store.start_update()
    store.wait_for_output("store-0 has the alarm link_cut")
    # These rounds take longer than the time for which the script watches a healthy cluster.
    store.wait("eight rounds", lambda: store.scrapes >= 8 * len(PODS))
    store.alarms = {"store-1": None}
    store.wait_for_output("cannot read the alarms of store-1")
    store.needed = QUORUM
    store.alarms = {}

    # After a restart, an alarm appears only when the pod has been ready for some seconds.
    store.wait_for_ready({"store-0": OLD, "store-1": OLD, "store-2": NEW})
    store.needed = len(PODS)
    store.scrapes = 0
    store.wait("a round without alarms", lambda: store.scrapes >= len(PODS))
    store.alarms = {"store-1": ["voter_lagging"]}
    store.wait_for_output("store-1 has the alarm voter_lagging")
    store.needed = QUORUM
    store.start_update("--ignore-alarms")
    store.finish_update(NEW)


def alarms_do_not_delay_an_unready_pod(store):
    store.alarms = {"store-0": None, "store-1": ["link_cut"], "store-2": ["voter_lagging"]}
    store.fail_pod("store-0")
    store.apply_new_image()
    store.start_update()
    store.wait_for_output("evicted store-0")


def rollback_replaces_a_lagging_member_despite_its_alarm(store):
    # Such a member knows the Raft leader, so it lacks the alarm `not_ready`.
    store.broken.add(("store-2", NEW))
    store.apply_new_image()
    store.start_update()
    store.wait("a lagging pod", lambda: (
        "store-2" in store.pods and version_of(store.pods["store-2"]) == NEW
        and store.pods["store-2"]["status"]["phase"] == "Running"))
    store.alarms = {"store-0": ["voter_lagging"]}
    store.kubectl("rollout", "undo", "statefulset/store")
    store.wait("the previous version", lambda: store.running().get("store-2") == OLD)
    store.alarms = {}
    store.finish_update(OLD)


def rollback_of_a_held_voter_waits_for_alarms(store):
    store.held.add(("store-2", NEW))
    store.apply_new_image()
    store.start_update()
    store.wait("a held pod", lambda: store.running().get("store-2") == NEW)
    store.needed = len(PODS)
    store.wait_for_output("protects store-1 store-0\n")

    # The budget allows this eviction, but the writes need the held voter while another one lags.
    store.alarms = {"store-0": ["voter_lagging"]}
    store.kubectl("rollout", "undo", "statefulset/store")
    store.wait_for_output("store-0 has the alarm voter_lagging")
    store.needed = QUORUM
    store.alarms = {}
    store.finish_update(OLD)


def update_waits_for_a_pod_whose_state_is_unknown(store):
    # The budget allows the eviction of the held voter, but the writes need it while another lags.
    store.held.add(("store-2", OLD))
    store.alarms = {"store-0": ["voter_lagging"]}
    store.wait_for_ready(dict.fromkeys(PODS[:2], OLD))
    store.needed = len(PODS)
    store.apply_new_image()
    unknown = "cannot tell whether the member of store-2 works: .*"

    def expect_wait(reason):
        store.start_update()
        store.wait(reason, lambda: re.search(unknown + reason, store.log.read_text()))

    store.grant([rule for rule in documented_rules() if rule["resources"] != ["pods/proxy"]])
    expect_wait("Forbidden")
    store.grant(documented_rules())
    for fault, reason in [("hang", "(?i:timeout|deadline)"), ("reset", "error trying to reach"),
                          (503, "ServiceUnavailable"), (404, "NotFound")]:
        store.faults = {"store-2": fault}
        expect_wait(reason)

    store.faults = {}
    store.wait_for_output("store-0 has the alarm voter_lagging")
    store.needed = QUORUM
    store.alarms = {}
    store.finish_update(NEW)


def rollback_replaces_a_crashing_pod_that_cannot_answer(store):
    store.crashing.add(("store-2", NEW))
    store.apply_new_image()
    store.start_update()
    store.wait("a crashing pod", lambda: (
        store.has_crashed("store-2") and store.pods["store-2"]["status"]["phase"] == "Running"))
    store.alarms = {"store-0": ["voter_lagging"]}
    store.kubectl("rollout", "undo", "statefulset/store")
    store.finish_update(OLD)


def update_replaces_several_held_pods(store):
    store.held = {(name, OLD) for name in PODS[:2]}
    status = lambda: store.get("/apis/policy/v1", "poddisruptionbudgets/store")["status"]
    store.wait("two held pods", lambda: status()["currentHealthy"] == 1)
    # While the third member is down, the quorum needs both held pods.
    store.broken = {("store-2", OLD)}
    store.alarms = {"store-2": ["halted"]}
    store.wait_for_ready({})
    store.apply_new_image()
    store.start_update()
    store.wait_for_output("protects store-2 store-1 store-0\n")
    store.broken, store.alarms = set(), {}
    store.wait_for_output("deleted store-1")
    store.finish_update(NEW)


def update_needs_the_budget(store):
    store.kubectl("delete", "poddisruptionbudget", "store")
    store.apply_new_image()
    store.start_update()
    store.wait("the end of update.sh", lambda: store.updater.poll() is not None)
    assert store.updater.returncode != 0, "update.sh succeeded"
    assert store.ready() == dict.fromkeys(PODS, OLD), f"the ready pods are {store.ready()}"


def clients_reach_only_ready_pods(store):
    def wait_for_endpoints(service, pods, port):
        expected = [(pod, port) for pod in pods]
        store.wait(f"{service} to lead to {expected}", lambda: store.endpoints(service) == expected)

    store.get("/api/v1", "services/store-clients")
    wait_for_endpoints("store-clients", PODS, 7001)
    store.fail_pod("store-0")
    wait_for_endpoints("store-clients", PODS[1:], 7001)
    wait_for_endpoints("store", PODS, 7000)


def pods_reserve_what_they_may_use(store):
    pod = store.pods["store-0"]
    # A kubelet that is short of memory first evicts the pods that exceed their requests. A pod of
    # the class `BestEffort` has none.
    assert pod["status"]["qosClass"] != "BestEffort", "the pod has no requests"
    [container] = pod["spec"]["containers"]
    requests, limits = (container["resources"].get(part, {}) for part in ["requests", "limits"])
    assert "memory" in limits, "without a limit for the memory, the node has no budget"
    assert requests["memory"] == limits["memory"], f"the pod can exceed its requests {requests}"
    assert "cpu" in requests, "other pods can take the processor from the node"
    assert "cpu" not in limits, "a limit for the processor pauses the node"


SCENARIOS = [update_completes, update_waits_for_an_unready_pod,
             rollback_replaces_the_unready_pod_first, update_waits_for_alarms,
             alarms_do_not_delay_an_unready_pod, rollback_of_a_held_voter_waits_for_alarms,
             rollback_replaces_a_lagging_member_despite_its_alarm,
             update_waits_for_a_pod_whose_state_is_unknown,
             rollback_replaces_a_crashing_pod_that_cannot_answer,
             update_replaces_several_held_pods, update_needs_the_budget,
             clients_reach_only_ready_pods, pods_reserve_what_they_may_use]


def passes(scenario, plane, manifests):
    namespace = scenario.__name__.replace("_", "-")
    try:
        with contextlib.ExitStack() as stack:
            scenario(Store(stack, plane, manifests, namespace))
    except (AssertionError, urllib.error.HTTPError) as error:
        print(f"FAILED {namespace}: {error}", flush=True)
        with contextlib.suppress(FileNotFoundError):
            print((plane.folder / f"{namespace}.log").read_text(), end="", flush=True)
        return False
    print(f"passed {namespace}", flush=True)
    return True


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--manifests", type=Path, default=HERE, help="default: this folder")
    parser.add_argument("filter", nargs="?", default="", help="a part of the names of scenarios")
    arguments = parser.parse_args()
    scenarios = [scenario for scenario in SCENARIOS if arguments.filter in scenario.__name__]
    if not scenarios:
        parser.error(f"no scenario has {arguments.filter!r} in its name")
    programs = packages.conda_forge(TARGET / "interop/kubernetes-control-plane", *PACKAGES)
    os.environ["PATH"] = f"{programs}{os.pathsep}{os.environ['PATH']}"
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        plane = ControlPlane(stack, folder)
        results = [passes(scenario, plane, arguments.manifests) for scenario in scenarios]
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
