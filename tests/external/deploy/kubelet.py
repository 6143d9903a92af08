"""A stand-in for the scheduler, the kubelet and cluster DNS: it runs whatever pods the real controllers create."""

import base64
import os
import re
import threading
import time
import traceback
import urllib.request
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

import image
from control_plane import NAMESPACE, ControlPlane
from sandbox import Container, Failed, Mount, Process, Sandbox, require, wait_until

NODE = "node"
POLL_SECONDS = 0.3
# Cluster DNS caches, so a new pod starts while its name is unknown, or still leads to its predecessor.
DNS_LAG_SECONDS = 3


def expand(text: str, variables: dict[str, str]) -> str:
    """Kubernetes' `$(NAME)`: an unknown name stays as it is, and `$$` is a dollar sign."""
    return re.sub(
        r"\$\$|\$\((\w+)\)", lambda found: variables.get(found[1], found[0]) if found[1] else "$", text
    )


class Kubelet:
    def __init__(self, sandbox: Sandbox, api: ControlPlane) -> None:
        self.sandbox, self.api = sandbox, api
        self.image = image.build(sandbox)
        # By name: the pods whose container runs.
        self.running: dict[str, Pod] = {}
        # The most members that were missing or had not become ready yet at one time, since a check last reset this.
        self.most_unready = 0
        # The first thing that went wrong, such as a member that exited.
        self.failure: str | None = None
        api.call("POST", "/api/v1/nodes", {"metadata": {"name": NODE}})
        self._spawn(self._admit_pods)
        self._spawn(self._publish_names)

    def wait_until(self, what: str, holds: Callable[[], object]) -> None:
        def holds_without_failure() -> object:
            require(self.failure is None, str(self.failure))
            return holds()

        wait_until(what, holds_without_failure)

    def _spawn(self, task: Callable[[], None]) -> None:
        def guarded() -> None:
            try:
                task()
            except Failed as failure:
                self.failure = self.failure or str(failure)
            except Exception:  # noqa: BLE001 - the main thread reports it
                self.failure = self.failure or traceback.format_exc()

        threading.Thread(target=guarded, daemon=True).start()

    def _admit_pods(self) -> None:
        seen = set[str]()
        while True:
            pods = self.api.get("pods")["items"]
            for pod in pods:
                if pod["metadata"]["uid"] not in seen:
                    seen.add(pod["metadata"]["uid"])
                    self._spawn(Pod(self, pod).live)
            ready = sum(pod.has_been_ready for pod in list(self.running.values()))
            self.most_unready = max(self.most_unready, 3 - ready)
            time.sleep(POLL_SECONDS)

    def _publish_names(self) -> None:
        history = deque[dict[str, str]](maxlen=round(DNS_LAG_SECONDS / POLL_SECONDS))
        while True:
            slices = self.api.get(f"/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices")["items"]
            names = {}
            for found in slices:
                service = found["metadata"]["labels"]["kubernetes.io/service-name"]
                for endpoint in found["endpoints"] or []:
                    if endpoint["conditions"]["ready"] and "hostname" in endpoint:
                        names[f"{endpoint['hostname']}.{service}.{NAMESPACE}.svc"] = endpoint["addresses"][0]
            history.append(names)
            self.sandbox.publish(history[0])
            time.sleep(POLL_SECONDS)


class Pod:
    """A pod with one container, which is never restarted: a member that exits or is not live fails the check."""

    container: Container

    def __init__(self, kubelet: Kubelet, pod: Any) -> None:
        self._kubelet, self._sandbox, self._api = kubelet, kubelet.sandbox, kubelet.api
        self.metadata, self.spec = pod["metadata"], pod["spec"]
        self.name: str = self.metadata["name"]
        (self.main,) = self.spec["containers"]
        self.host = self._sandbox.add_host()
        self.is_ready = False
        self.has_been_ready = False

    def live(self) -> None:
        binding = {"metadata": {"name": self.name}, "target": {"name": NODE}}
        self._api.call("POST", f"pods/{self.name}/binding", binding)
        volumes = {volume["name"]: self._volume(volume) for volume in self.spec["volumes"]}
        self._report("Pending")
        self.container, command = self._container(self.main, volumes)
        process = self._sandbox.start(self.container, command, self.name)
        self._report("Running")
        if self.spec["restartPolicy"] == "Always":
            self._serve(process)
        else:
            code = process.wrapper.wait()
            require(code == 0, f"{self.name} exited with {code}")
            self._report("Succeeded")
            while not self._is_deleted():
                time.sleep(POLL_SECONDS)
        self._sandbox.remove_host(self.host)
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.metadata["uid"]}}
        self._api.call("DELETE", f"pods/{self.name}", options)

    def probe(self, kind: str) -> bool:
        probe = self.main[kind]
        request = probe["httpGet"]
        ports = {port["name"]: port["containerPort"] for port in self.main["ports"]}
        url = f"http://{self.host.address}:{ports.get(request['port'], request['port'])}{request['path']}"
        try:
            with urllib.request.urlopen(url, timeout=probe["timeoutSeconds"]):
                return True
        except OSError:
            return False

    def _serve(self, process: Process) -> None:
        self._kubelet.running[self.name] = self
        due = dict.fromkeys(("livenessProbe", "readinessProbe"), 0.0)
        failures = dict.fromkeys(due, 0)
        while not self._is_deleted():
            require(process.exit_code() is None, f"{self.name} exited with {process.exit_code()}")
            for kind in [kind for kind, at in due.items() if at <= time.monotonic()]:
                due[kind] = time.monotonic() + self.main[kind]["periodSeconds"]
                failures[kind] = 0 if self.probe(kind) else failures[kind] + 1
            has_failed = {kind: failures[kind] >= self.main[kind]["failureThreshold"] for kind in due}
            require(not has_failed["livenessProbe"], f"the liveness probe would kill {self.name}")
            is_ready = not has_failed["readinessProbe"] if self.is_ready else failures["readinessProbe"] == 0
            if is_ready != self.is_ready:
                self.is_ready = is_ready
                self.has_been_ready |= is_ready
                self._report("Running")
            time.sleep(POLL_SECONDS)
        del self._kubelet.running[self.name]
        require(process.stop() == 0, f"{self.name} did not stop cleanly")

    def _is_deleted(self) -> bool:
        pod = self._api.get(f"pods/{self.name}")
        return (
            not pod
            or pod["metadata"]["uid"] != self.metadata["uid"]
            or "deletionTimestamp" in pod["metadata"]
        )

    def _report(self, phase: str) -> None:
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        ready = {"type": "Ready", "status": str(self.is_ready), "lastTransitionTime": now}
        address = self.host.address
        status = {"phase": phase, "podIP": address, "podIPs": [{"ip": address}], "conditions": [ready]}
        code, answer = self._api.call("PATCH", f"pods/{self.name}/status", {"status": status})
        require(code == 200, f"the status of {self.name} was refused: {answer}")

    def _volume(self, volume: Any) -> Path:
        """A volume belongs to root. An fsGroup becomes its group, and may read a Secret and write the others."""
        group = self.spec["securityContext"].get("fsGroup")
        if claim := volume.get("persistentVolumeClaim"):
            found = self._api.get(f"persistentvolumeclaims/{claim['claimName']}")
            if not found or "deletionTimestamp" in found["metadata"]:
                # A scheduler would wait, until the StatefulSet controller has created the claim again.
                time.sleep(POLL_SECONDS)
                return self._volume(volume)
            path, mode = self._sandbox.directory(f"claims/{found['metadata']['uid']}"), 0o755
        else:
            path, mode = self._sandbox.directory(f"pods/{self.metadata['uid']}/{volume['name']}"), 0o777
        os.chown(path, 0, group or 0)
        path.chmod(mode | (0o2070 if group else 0))
        if secret := volume.get("secret"):
            found = self._api.get(f"secrets/{secret['secretName']}")
            require(found, f"there is no Secret {secret['secretName']}")
            (path / "..data").mkdir()
            for name, content in found["data"].items():
                file = path / "..data" / name
                file.write_bytes(base64.b64decode(content))
                file.chmod(secret["defaultMode"] | (0o440 if group else 0))
                (path / name).symlink_to(f"..data/{name}")
        return path

    def _container(self, spec: Any, volumes: dict[str, Path]) -> tuple[Container, list[str]]:
        fields = {f"metadata.{name}": self.metadata[name] for name in ("name", "namespace")}
        fields |= {f"metadata.labels['{name}']": value for name, value in self.metadata["labels"].items()}
        variables: dict[str, str] = {}
        for variable in spec.get("env", []):
            if source := variable.get("valueFrom"):
                variables[variable["name"]] = fields.get(source["fieldRef"]["fieldPath"], "")
            else:
                variables[variable["name"]] = expand(variable.get("value", ""), variables)
        built, security = self._kubelet.image, self.spec["securityContext"] | spec["securityContext"]
        container = Container(
            self.host,
            built.unpack(self._sandbox),
            security["runAsUser"],
            [security[name] for name in ("runAsGroup", "fsGroup") if name in security],
            built.variables | variables,
            [
                Mount(volumes[mount["name"]], mount["mountPath"], writable=not mount.get("readOnly"))
                for mount in spec["volumeMounts"]
            ],
            writable_root=not security.get("readOnlyRootFilesystem"),
        )
        command = built.command_line(spec.get("command"), spec.get("args"))
        return container, [expand(word, variables) for word in command]
