"""What the parts share: checks, HTTP requests, child processes and a cluster of three on loopback."""

import contextlib
import json
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[3]
IDS = (1, 2, 3)
# The member with little memory.
SMALL, SMALL_MEMORY_MIB = 3, 128

# Below the ephemeral range, so that no outgoing connection takes a port before its server binds it.
PORTS = iter(random.sample(range(20_000, 32_000), 1_000))
# Everything is on loopback, whatever proxy the environment names.
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Failure(Exception):
    pass


def check(what: str, holds: object, seen: object = "") -> None:
    if not holds:
        raise Failure(f"{what}: saw {seen}")
    print(f"  ok: {what}", flush=True)


def eventually(what: str, look: Callable[[], Any], holds: Callable[[Any], object] = bool) -> None:
    """Checks that `look` returns something that `holds` within 30 s. Until then, it may fail to connect."""
    deadline = time.monotonic() + 30
    while True:
        try:
            seen = look()
            has_held = holds(seen)
        except OSError as error:
            seen, has_held = error, False
        if has_held or time.monotonic() > deadline:
            return check(what, has_held, seen)
        time.sleep(0.2)


@dataclass
class Response:
    status: int
    headers: dict[str, str]
    body: bytes

    def json(self) -> Any:
        try:
            return json.loads(self.body)
        except ValueError as error:
            raise OSError(f"HTTP {self.status}: {self.body[:200]!r}") from error


def fetch(url: str, body: object = None, method: str | None = None) -> Response:
    data = None if body is None else json.dumps(body).encode()
    try:
        response = OPENER.open(urllib.request.Request(url, data, method=method), timeout=60)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        headers = {name.lower(): value for name, value in response.headers.items()}
        return Response(response.status, headers, response.read())


def free_port() -> int:
    for port in PORTS:
        with (
            contextlib.suppress(OSError),
            socket.socket() as tcp,
            socket.socket(type=socket.SOCK_DGRAM) as udp,
        ):
            tcp.bind(("127.0.0.1", port))
            udp.bind(("127.0.0.1", port))
            return port
    raise Failure("no port is free")


def kill(process: subprocess.Popen[bytes]) -> None:
    """Kills a process of `Sandbox.start`, with its children."""
    if process.returncode is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


class Sandbox:
    """A temporary directory, and the processes that run in it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.processes: list[subprocess.Popen[bytes]] = []
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("RAFTMAP_")}
        own = {"RAFTMAP_DEV_DIR": directory / "identity", "TMPDIR": directory, "XDG_CONFIG_HOME": directory}
        self.environment = inherited | {name: str(path) for name, path in own.items()}

    def start(self, name: str, *command: str | Path) -> subprocess.Popen[bytes]:
        with (self.directory / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(
                command,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.processes.append(process)
        return process


@contextlib.contextmanager
def sandbox() -> Iterator[Sandbox]:
    with tempfile.TemporaryDirectory(prefix="raftmap-", ignore_cleanup_errors=True) as directory:
        box = Sandbox(Path(directory))
        try:
            yield box
        except Exception:
            for log in sorted(box.directory.glob("*.log")):
                last = log.read_text(errors="replace").splitlines()[-8:]
                print(f"the end of {log.name}:", *last, sep="\n    ", file=sys.stderr)
            raise
        finally:
            for process in box.processes:
                kill(process)


class Cluster:
    """Three members with `--http`, started and ready."""

    def __init__(self, binary: Path, box: Sandbox, *flags: str) -> None:
        self.binary, self.box, self.flags = binary, box, flags
        self.addresses = {id: f"127.0.0.1:{free_port()}" for id in IDS}
        self.peers = ",".join(f"{id}={address}" for id, address in self.addresses.items())
        self.http = {id: f"127.0.0.1:{free_port()}" for id in IDS}
        self.running: dict[int, subprocess.Popen[bytes]] = {}
        for id in IDS:
            self.start(id)
        init = [str(binary), "init", f"--peers={self.peers}", "--timeout=60s"]
        subprocess.run(init, env=box.environment, capture_output=True, check=True)
        eventually(
            "three members are ready",
            lambda: [fetch(self.url(id, "readyz")).status for id in IDS],
            lambda statuses: statuses == [200] * 3,
        )

    def url(self, id: int, path: str = "") -> str:
        return f"http://{self.http[id]}/{path}"

    def start(self, id: int) -> None:
        self.running[id] = self.box.start(
            f"node-{id}",
            self.binary,
            "serve",
            f"--id={id}",
            f"--dir={self.box.directory / str(id)}",
            f"--listen={self.addresses[id]}",
            f"--peers={self.peers}",
            f"--http={self.http[id]}",
            # A browser that starts on a busy machine must not cause an election.
            "--election-min=1s",
            "--election-max=2s",
            *([f"--memory={SMALL_MEMORY_MIB}MiB"] if id == SMALL else []),
            *self.flags,
        )

    def kill(self, id: int) -> None:
        kill(self.running.pop(id))

    def leader(self) -> int:
        for id in self.running:
            if fetch(self.url(id, "status")).json()["role"] == "leader":
                return id
        raise Failure("no member leads")

    def outgrow_memory(self) -> None:
        """Writes until the member `SMALL` has tables, and the others have none."""
        keys = range(SMALL_MEMORY_MIB * 2)
        pairs = "".join(json.dumps({"key": f"large/{key:03}", "value": "v" * 125_000}) + "\n" for key in keys)
        (self.box.directory / "pairs").write_text(pairs)
        reach = [f"--servers={','.join(self.addresses.values())}", "--timeout=60s"]
        command = [str(self.binary), "import", "--partial", str(self.box.directory / "pairs"), *reach]
        subprocess.run(command, env=self.box.environment, capture_output=True, check=True)
        eventually("a member has tables", lambda: fetch(self.url(SMALL, "status")).json()["tables"])

    @contextlib.contextmanager
    def load(self) -> Iterator[None]:
        """Writes and reads until the block ends."""
        servers = ",".join(self.addresses.values())
        flags = ["--clients=2", "--keys=5000", "--read-ratio=50", "--seconds=600"]
        bench = self.box.start("bench", self.binary, "bench", f"--servers={servers}", *flags)
        yield
        kill(bench)
