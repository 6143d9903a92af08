"""The manifests, and the manual's kubectl commands: real controllers create the pods, and kubelet.py runs them."""

import os
import subprocess
from functools import partial
from http import HTTPStatus

from control_plane import NAMESPACE, ControlPlane
from kubelet import Kubelet
from sandbox import DEPLOY, ROOT, Container, Mount, Sandbox, manual, passed, require, run
from workload import Workload

PODS = ("raftmap-1", "raftmap-2", "raftmap-3")


class Check:
    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox = sandbox
        self.api = ControlPlane(sandbox)
        self.kubelet = Kubelet(sandbox, self.api)
        self.clone = sandbox.directory("clone")
        (self.clone / "examples").symlink_to(ROOT / "examples")
        (sandbox.directory("bin") / "raftmap").symlink_to(sandbox.binary)
        os.environ["PATH"] = f"{sandbox.directory('bin')}:{os.environ['PATH']}"
        members = [f"{pod}.raftmap.{NAMESPACE}.svc:7001" for pod in PODS]
        client = Container(
            sandbox.add_host(),
            sandbox.new_root(),
            variables={"RAFTMAP_SERVERS": ",".join(members), "RAFTMAP_IDENTITY": "/operator"},
            mounts=[Mount(self.clone / "secret", "/operator")],
        )
        self.workload = Workload(partial(sandbox.attempt, client, "raftmap"), members)

    def shell(self, script: str) -> None:
        with (self.sandbox.logs / "shell").open("wb") as log:
            shell = subprocess.Popen(
                ["sh", "-exc", script], cwd=self.clone, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self.kubelet.wait_until(f"these commands end:\n{script}", lambda: shell.poll() is not None)
        require(shell.returncode == 0, f"these commands failed:\n{script}")

    def addresses(self) -> dict[str, str]:
        return {name: pod.host.address for name, pod in self.kubelet.running.copy().items()}

    def await_new_pods(self, names: tuple[str, ...], before: dict[str, str]) -> None:
        def is_new_and_ready(name: str) -> bool:
            pod = self.kubelet.running.get(name)
            return pod is not None and pod.is_ready and pod.host.address != before.get(name)

        self.kubelet.wait_until(f"{names} are new and ready", lambda: all(map(is_new_and_ready, names)))

    def evict(self, pod: str, *, dry_run: bool) -> int:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        return self.api.call("POST", f"pods/{pod}/eviction{'?dryRun=All' if dry_run else ''}", eviction)[0]

    def validate(self) -> None:
        flags = ("--dry-run=server", "--validate=strict", "--warnings-as-errors")
        run("kubectl", "create", *flags, "-f", DEPLOY / "kubernetes")
        passed("the API server accepts the manifests, as restricted pods and without a warning")

    def first_start(self) -> None:
        self.shell(manual("examples/deploy/kubernetes/README.md", "Create the Secret"))
        apply, rest = manual("examples/deploy/kubernetes/README.md", "Bootstrap").split("\n", 1)
        self.shell(apply)
        pods = self.kubelet.running
        self.kubelet.wait_until(
            "three pods are live before init",
            lambda: all(name in pods and pods[name].probe("livenessProbe") for name in PODS),
        )
        require(not any(pods[name].probe("readinessProbe") for name in PODS), "a pod is ready before init")
        self.shell(rest)
        passed(f"first start: live but not ready until init, then {self.workload.verify()}")

    def inside_pods(self) -> None:
        secret = (self.clone / "secret/ca-key.pem").read_text()
        for name, pod in self.kubelet.running.items():
            files = [file for mount in pod.container.mounts for file in mount.source.rglob("*key.pem")]
            require({file.read_text() for file in files} == {secret}, f"{name} holds the keys {files}")
        passed("a running container holds the secret, and no other key")
        for line in manual("examples/deploy/kubernetes/README.md", "Connect").splitlines():
            _, _, name, _, *command = line.partition(" > ")[0].split()
            container = self.kubelet.running[name].container
            self.sandbox.run(container, "sh", "-c", '"$@" >/dev/null', "sh", *command)
        passed("the manual's commands for kubectl exec work in a pod")

    def rolling_restart(self) -> None:
        before, self.kubelet.most_unready = self.addresses(), 0
        with self.workload.writing():
            self.shell(manual("examples/deploy/kubernetes/README.md", "Restart and upgrade"))
            self.await_new_pods(PODS, before)
        require(self.kubelet.most_unready == 1, f"{self.kubelet.most_unready} pods were not ready at once")
        passed(f"rolling restart, one pod at a time and with no failed write: {self.workload.verify()}")

    def drain(self) -> None:
        before = self.addresses()
        self.kubelet.wait_until(
            "a pod is evicted", lambda: self.evict(PODS[0], dry_run=False) == HTTPStatus.CREATED
        )
        second = self.evict(PODS[1], dry_run=True)
        require(second == HTTPStatus.TOO_MANY_REQUESTS, f"a second eviction was answered with {second}")
        self.await_new_pods(PODS[:1], before)
        passed(f"the disruption budget allows one eviction, and not two: {self.workload.verify()}")

    def move_all(self) -> None:
        before = self.addresses()
        run("kubectl", "delete", "--wait=false", "pod", *PODS)
        self.await_new_pods(PODS, before)
        passed(f"all pods moved to new addresses at once: {self.workload.verify()}")

    def lose_volume(self) -> None:
        before, disks = self.addresses(), self.disks()
        with self.workload.writing():
            self.shell(manual("examples/deploy/kubernetes/README.md", "Replace a lost volume"))
            self.await_new_pods(PODS[2:], before)
        summary = self.workload.verify()
        require(len(self.disks() - disks) == 1, "no member has a new data directory")
        passed(f"a lost volume is rebuilt, with no failed write: {summary}")

    def disks(self) -> set[str]:
        return {node.get("disk") for node in self.workload.status()["nodes"]}


def check(sandbox: Sandbox) -> None:
    print(run("kube-apiserver", "--version").strip())
    steps = Check(sandbox)
    steps.validate()
    steps.first_start()
    steps.inside_pods()
    steps.rolling_restart()
    steps.drain()
    steps.move_all()
    steps.lose_volume()
    require(steps.kubelet.failure is None, str(steps.kubelet.failure))
