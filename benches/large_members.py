"""For `large_cluster.py`: three members of raftmap or of etcd, and their clients."""

import argparse
import base64
import itertools
import json
import os
import shutil
import signal
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Self

from common import PORT, etcd_member, noise
from large import VALUE_BYTES, Result
from limited import Failed, Process, drop_cached, group

INITIAL_MEMBERS, NEW = (1, 2, 3), 4
UNLIMITED = 1 << 50
FOR_EVER = 86_400
SEEDS = itertools.count(int(time.time()))


class Client:
    """A command whose last line is JSON. It is killed at the end of the block."""

    def __init__(self, step_timeout: float, *command: object) -> None:
        self.step_timeout = step_timeout
        pipe = subprocess.PIPE
        self.child = subprocess.Popen([str(word) for word in command], stdin=pipe, stdout=pipe, stderr=pipe)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.child.kill()
        self.child.wait()

    def result(self) -> Result:
        with self:
            try:
                told, complaints = (
                    text.decode() for text in self.child.communicate(timeout=self.step_timeout)
                )
            except subprocess.TimeoutExpired:
                raise Failed(f"no result within --step-timeout: {self.child.args!r}") from None
        if not told:
            raise Failed(f"{self.child.args!r} ended with {self.child.returncode}: {complaints[-500:]}")
        found: Result = json.loads(told.splitlines()[-1])
        if "error" in found:
            raise Failed(f"{self.child.args!r} ended with {self.child.returncode}: {found['error']}")
        found = {name: value for name, value in found.items() if name not in ("histogram", "stages_us")}
        return found | ({"complaints": complaints[-500:]} if found.get("errors") else {})


class Members:
    """The processes of one system, each in a group of its own. They are paused between their turns."""

    name: str

    def __init__(self, options: argparse.Namespace, home: Path, memory: int, stack: ExitStack) -> None:
        self.options, self.home = options, home
        home.mkdir(exist_ok=True)
        drop_cached(home)
        groups = {id: group(options.cgroup, memory, f"-{self.name}-{id}") for id in (*INITIAL_MEMBERS, NEW)}
        self.groups = {id: stack.enter_context(made) for id, made in groups.items()}
        self.running: dict[int, Process] = {}
        self.peaks: dict[int, float] = {}
        stack.callback(self.kill_all)

    def serve(self, id: int) -> list[object]:
        raise NotImplementedError

    def can_read(self) -> bool:
        """One attempt at a linearizable read."""
        raise NotImplementedError

    def is_ready(self) -> bool:
        raise NotImplementedError

    def load(self, pairs: int) -> Result:
        """Puts the keys in order, and measures that."""
        raise NotImplementedError

    def fill(self, pairs: int) -> None:
        """Stores in batches what is missing."""
        raise NotImplementedError

    def zipfian(self, pairs: int, reads: int, seconds: int, warm_up: int) -> Client:
        raise NotImplementedError

    def start(self, *ids: int) -> None:
        for id in ids:
            with (self.home / f"{id}.log").open("ab") as log:
                self.running[id] = Process(self.groups[id], FOR_EVER, *self.serve(id), log=log)

    def check(self) -> None:
        """Notes each member's peak memory. Fails if one has ended."""
        for id, process in self.running.items():
            try:
                self.peaks[id] = max(self.peaks.get(id, 0), process.used()["resident"])
            except Failed as failure:
                last = (self.home / f"{id}.log").read_text(errors="replace")[-1000:]
                raise Failed(f"member {id} {failure}: {last}") from None

    def bytes_read(self) -> float:
        """From the disk, by all members since their start."""
        return sum(process.used()["read"] for process in self.running.values())

    def signal_all(self, number: signal.Signals) -> None:
        for process in self.running.values():
            process.child.send_signal(number)

    def stop(self, id: int) -> None:
        self.check()
        with self.running.pop(id) as process:
            process.child.terminate()
            process.child.wait()

    def kill_all(self) -> None:
        self.signal_all(signal.SIGKILL)
        while self.running:
            self.running.popitem()[1].child.communicate()

    def wait_until(self, what: str, condition: Callable[[], object], pause: float = 0.1) -> None:
        end = time.monotonic() + self.options.step_timeout
        while not condition():
            self.check()
            if time.monotonic() > end:
                raise Failed(f"not within --step-timeout: {what}")
            time.sleep(pause)

    @contextmanager
    def turn(self) -> Iterator[None]:
        self.signal_all(signal.SIGCONT)
        self.start(*(id for id in INITIAL_MEMBERS if id not in self.running))
        try:
            self.wait_until("all members are ready", self.is_ready)
            yield
            self.check()
        finally:
            self.signal_all(signal.SIGSTOP)
            os.sync()  # or the next turn would pay for this one's writes


class Raftmap(Members):
    name = "raftmap"

    @staticmethod
    def address(*ids: int) -> str:
        return ",".join(f"127.0.0.1:{PORT + id}" for id in ids)

    def start(self, *ids: int) -> None:
        is_new = not any((self.home / str(id) / "NODE").exists() for id in INITIAL_MEMBERS)
        super().start(*ids)
        if is_new:
            peers = ",".join(f"{id}={self.address(id)}" for id in INITIAL_MEMBERS)
            Client(
                self.options.step_timeout, self.options.binary, "init", "--json", "--peers", peers
            ).result()

    def serve(self, id: int) -> list[object]:
        others = "--join", self.address(*INITIAL_MEMBERS)
        own = "--id", id, "--dir", self.home / str(id), "--listen", self.address(id)
        return [self.options.binary, "serve", *own, *others, *self.options.serve.split()]

    def client(self, *arguments: object, timeout: str = "") -> Client:
        """Knows the members that run."""
        servers = "--servers", self.address(*self.running), "--timeout", timeout or self.options.timeout
        return Client(self.options.step_timeout, self.options.binary, *arguments, "--json", *servers)

    def ask(self, *arguments: object) -> Result:
        return self.client(*arguments, timeout=f"{self.options.step_timeout}s").result()

    def succeeds(self, *arguments: object, timeout: str) -> bool:
        with self.client(*arguments, timeout=timeout) as client:
            client.child.communicate()
            return client.child.returncode == 0

    def can_read(self) -> bool:
        return self.succeeds("get", f"key-{0:012}", timeout="500ms")

    def is_ready(self) -> bool:
        return self.succeeds("status", "--ready", timeout="1s")

    def nodes(self, timeout: str) -> dict[int, Result]:
        """The status of those that respond."""
        nodes = self.client("status", timeout=timeout).result()["nodes"]
        return {node["id"]: node for node in nodes if node["reachable"]}

    def leader(self) -> int:
        return int(self.ask("member", "list")["leader"])

    def pairs(self) -> int:
        return max(int(node["pairs"]) for node in self.nodes("60s").values())

    def bench(
        self, pairs: int, seconds: int, *arguments: object, clients: int = 0, warm_up: int = 0
    ) -> Client:
        shape = "--clients", clients or self.options.clients, "--keys", pairs, "--seed", next(SEEDS)
        times = "--seconds", seconds, "--warm-up", f"{warm_up}s"
        return self.client("bench", "--prefix=", *shape, *times, *arguments)

    def load(self, pairs: int) -> Result:
        return self.bench(pairs, self.options.load_seconds, "--order", "sequential").result()

    def fill(self, pairs: int) -> None:
        if (stored := self.pairs()) < pairs:
            # A load that was cut short may lack some of its last keys.
            self.put_all(b"key", range(max(0, stored - 2 * self.options.clients), pairs), VALUE_BYTES)

    def put_all(self, prefix: bytes, numbers: range, value_bytes: int) -> None:
        line = b'{"key":"%s-%%012d","value":"%%s"}\n' % prefix
        with self.client("import", "-", "--partial", timeout="60s") as client:
            assert client.child.stdin
            with suppress(BrokenPipeError):
                client.child.stdin.writelines(line % (number, noise(value_bytes)) for number in numbers)
            if told := client.child.communicate()[1] * bool(client.child.returncode):
                raise Failed(f"the import failed: {told.decode()[-500:]}")

    def zipfian(self, pairs: int, reads: int, seconds: int, warm_up: int) -> Client:
        return self.bench(pairs, seconds, "--order", "zipfian", "--read-ratio", reads, warm_up=warm_up)

    def remove_new(self) -> None:
        self.check()
        with self.running.pop(NEW):
            self.ask("member", "remove", NEW)
        self.ask("member", "allow", NEW)
        shutil.rmtree(self.home / str(NEW))

    def are_equal(self) -> bool:
        """False while the members have applied different entries."""
        nodes = self.ask("status", "--digests")["nodes"]
        if len({node["applied"] for node in nodes}) > 1:
            return False
        if len({node["digest"] for node in nodes}) > 1:
            raise Failed(f"the digests differ: {nodes}")
        return True


class Etcd(Members):
    name = "etcd"

    @staticmethod
    def urls(port: int) -> dict[int, str]:
        return {id: f"http://127.0.0.1:{id}{port}" for id in INITIAL_MEMBERS}

    def serve(self, id: int) -> list[object]:
        # The default of etcd 3.6. With that of 3.4, the log would hold a second copy of all data in memory.
        return [*etcd_member(id, self.home, self.urls(2379), self.urls(2380)), "--snapshot-count", 10_000]

    def read(self, id: int) -> Any:
        """Through etcd's gateway for JSON. None if it does not respond."""
        asked = json.dumps({"key": base64.b64encode(b"key-%012d" % 0).decode()}).encode()
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with suppress(OSError), direct.open(f"{self.urls(2379)[id]}/v3/kv/range", asked, 0.3) as response:
            return json.load(response)
        return None

    def can_read(self) -> bool:
        return any(self.read(id) for id in INITIAL_MEMBERS)

    def is_ready(self) -> bool:
        return all(self.read(id) for id in INITIAL_MEMBERS)

    def client(self, op: str, **numbers: int) -> Client:
        numbers = {"clients": self.options.clients, "seed": next(SEEDS)} | numbers
        arguments = (f"{name}={number}" for name, number in numbers.items())
        ends = ",".join(self.urls(2379).values())
        return Client(self.options.step_timeout, self.options.etcd_client, ends, op, *arguments)

    def stored(self) -> int:
        """Counting the keys would take long."""
        return int((self.home / "stored").read_text()) if (self.home / "stored").exists() else 0

    def load(self, pairs: int) -> Result:
        found = self.client("load", keys=pairs, seconds=self.options.etcd_load_seconds).result()
        (self.home / "stored").write_text(str(found["operations"]))
        return found

    def fill(self, pairs: int) -> None:
        if self.stored() < pairs:
            self.client("fill", first=self.stored(), keys=pairs, clients=32, seconds=FOR_EVER).result()
            (self.home / "stored").write_text(str(pairs))
            # After these transactions the leader allocates hundreds of KB for each call, until it restarts.
            if "zipfian" in self.options.rows:
                self.kill_all()

    def zipfian(self, pairs: int, reads: int, seconds: int, warm_up: int) -> Client:
        # etcd relies on the page cache, which some virtual machines trim while a process is paused.
        subprocess.run(["cat", *self.home.glob("*/member/snap/db")], stdout=subprocess.DEVNULL, check=True)
        return self.client("zipfian", keys=pairs, reads=reads, seconds=seconds, warm_up=warm_up)
