"""A real etcd, kube-apiserver and kube-controller-manager, on the loopback interface of the sandbox."""

import http.client
import json
import os
import secrets
import ssl
import subprocess
from typing import Any

from sandbox import GATEWAY, Sandbox, attempt, run, wait_until

NAMESPACE = "storage"
API_PORT = 6443
ETCD = "http://127.0.0.1:2379"
CONTROLLERS = "statefulset,job,endpointslice,disruption,serviceaccount,pvc-protection,garbagecollector"


class ControlPlane:
    def __init__(self, sandbox: Sandbox) -> None:
        """Starts the servers, and points kubectl at a namespace that admits only restricted pods."""
        self._sandbox, self._token = sandbox, secrets.token_hex()
        folder = sandbox.directory("control-plane")
        key, tokens, authority = folder / "accounts.key", folder / "tokens.csv", folder / "apiserver.crt"
        run("openssl", "genrsa", "-out", key, "2048")
        tokens.write_text(f"{self._token},admin,admin,system:masters\n")
        self._start(
            "etcd",
            f"--data-dir={folder}/etcd",
            f"--listen-client-urls={ETCD}",
            f"--advertise-client-urls={ETCD}",
        )
        self._start(
            "kube-apiserver",
            f"--etcd-servers={ETCD}",
            f"--cert-dir={folder}",
            "--bind-address=127.0.0.1",
            f"--secure-port={API_PORT}",
            f"--advertise-address={GATEWAY}",
            "--service-cluster-ip-range=198.51.100.0/24",
            f"--token-auth-file={tokens}",
            "--service-account-issuer=test",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
        )
        config = os.environ["KUBECONFIG"] = str(folder / "kubeconfig")
        server = f"--server=https://127.0.0.1:{API_PORT}"
        run("kubectl", "config", "set-cluster", "test", server, f"--certificate-authority={authority}")
        run("kubectl", "config", "set-credentials", "admin", f"--token={self._token}")
        context = ("--cluster=test", "--user=admin", f"--namespace={NAMESPACE}")
        run("kubectl", "config", "set-context", "test", *context)
        run("kubectl", "config", "use-context", "test")
        wait_until(
            "the API server is ready", lambda: attempt("kubectl", "get", "--raw=/readyz").returncode == 0
        )
        self._tls = ssl.create_default_context(cafile=authority)
        self._start(
            "kube-controller-manager",
            f"--kubeconfig={config}",
            f"--controllers={CONTROLLERS}",
            "--leader-elect=false",
            "--secure-port=0",
        )
        run("kubectl", "create", "namespace", NAMESPACE)
        levels = (f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn"))
        run("kubectl", "label", "namespace", NAMESPACE, *levels)
        wait_until("the controllers run", lambda: self.get("serviceaccounts/default"))

    def call(self, method: str, path: str, body: object = None) -> tuple[int, Any]:
        """`path` is absolute, or names a core resource in the namespace."""
        path = path if path.startswith("/") else f"/api/v1/namespaces/{NAMESPACE}/{path}"
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        connection = http.client.HTTPSConnection("127.0.0.1", API_PORT, context=self._tls, timeout=60)
        try:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            return response.status, json.load(response)
        finally:
            connection.close()

    def get(self, path: str) -> Any:
        """The object, or None if there is none."""
        status, found = self.call("GET", path)
        return found if status == http.HTTPStatus.OK else None

    def _start(self, *command: str) -> None:
        with (self._sandbox.logs / command[0]).open("wb") as log:
            subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
