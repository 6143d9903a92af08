"""Machines, each a network namespace with a directory, and the web servers on them."""

import http.client
import json
import os
import select
import shutil
import socket
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

WORKERS = 4
# The seconds after which any wait has failed.
PATIENCE = 90


class RequestFailed(Exception):
    pass


class ConnectionBroke(RequestFailed):
    """The request has got no response, not even an error."""


def shell(line, *before):
    subprocess.run([*before, "sh", "-ec", line], check=True)


def make_network(directory, ids):
    """Makes the switch, and gives each machine a host name. This process must have namespaces of its own."""
    shell("ip link set lo up; ip link add switch type bridge; ip link set switch up")
    shell("ip address add 10.77.0.254/24 dev switch")
    hosts = directory / "hosts"
    hosts.write_text("127.0.0.1 localhost\n" + "".join(f"10.77.0.{id} db-{id}\n" for id in ids))
    subprocess.run(["mount", "--bind", hosts, "/etc/hosts"], check=True)


def member_list(ids):
    return {id: f"db-{id}:7001" for id in ids}


def wait_for_exit(pid):
    with suppress(ProcessLookupError):
        process = os.pidfd_open(pid)
        ended = select.select([process], [], [], PATIENCE)[0]
        os.close(process)
        assert ended, f"process {pid} does not end"


class Machine:
    """A namespace on the switch, with a copy of the secret."""

    def __init__(self, directory, id, preloads):
        self.id = id
        self.preloads = preloads
        self.directory = directory / f"db-{id}"
        shutil.copytree(directory / "secret", self.directory / "secret")

        # The namespace lasts as long as this process, which reports once it is inside.
        holder = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
        self._holder = subprocess.Popen(holder, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self._holder.stdout.readline()
        self.inside = ["nsenter", f"--net=/proc/{self._holder.pid}/ns/net"]

        shell(f"ip link add port{id} type veth peer name eth0 netns {self._holder.pid}")
        shell(f"ip link set port{id} master switch up")
        shell(
            f"ip address add 10.77.0.{id}/24 dev eth0; ip link set eth0 up; ip link set lo up", *self.inside
        )

    def copy_secret(self, secret):
        for name in "ca.pem", "ca-key.pem":
            shutil.copy(secret / name, self.directory / "secret")

    def member_pid(self):
        return int((self.directory / "data" / "LOCK").read_text())

    def unplug(self):
        shell(f"ip link delete port{self.id}")


class Server:
    """One run of gunicorn on a machine. Its port listens from the start, so a request waits for a worker."""

    def __init__(self, machine, ids):
        self.machine = machine
        settings = {"MEMBER_ID": str(machine.id), "MEMBERS": json.dumps(member_list(ids))}
        with socket.create_server(("127.0.0.1", 0)) as listener, (machine.directory / "log").open("a") as log:
            self._port = listener.getsockname()[1]
            options = ["--bind", f"fd://{listener.fileno()}", "--workers", str(WORKERS), "--timeout", "0"]
            options += ["--no-control-socket", "--pythonpath", Path(__file__).parent]
            options += ["--preload"] if machine.preloads else []
            self._master = subprocess.Popen(
                [*machine.inside, sys.executable, "-m", "gunicorn", *options, "app:app"],
                cwd=machine.directory,
                env={**os.environ, **settings},
                stderr=log,
                pass_fds=[listener.fileno()],
            )

    def get(self, route, argument=""):
        try:
            with closing(http.client.HTTPConnection("127.0.0.1", self._port, timeout=2 * PATIENCE)) as link:
                link.request("GET", f"/{route}?{argument}")
                response = link.getresponse()
                body = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise ConnectionBroke(f"{route} on db-{self.machine.id}: {error!r}") from error

        if response.status != 200:
            raise RequestFailed(f"{route} on db-{self.machine.id}: {response.status} {body}")
        return json.loads(body)

    def wait_ready(self):
        self.get("ready", PATIENCE)

    def workers(self):
        found = set()
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(FileNotFoundError, ProcessLookupError):
                status = (process / "status").read_text()
                if f"\nPPid:\t{self._master.pid}\n" in status and "zombie" not in status:
                    found.add(int(process.name))
        return found

    def stop(self):
        self._master.terminate()
        assert self._master.wait(PATIENCE) == 0, f"gunicorn on db-{self.machine.id} has failed"
