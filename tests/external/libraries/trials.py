"""Tests `serve --redis` under other people's Redis libraries, on three members.

  tests/external/libraries/run BINARY [PART…]

  python     the uses in uses.py
  node       the uses in uses.cjs
  failover   redis-py, ioredis and node-redis count through Sentinel while their member is killed, twice,
             and then cut off
  hot-key    48 clients of django-redis, Flask-Limiter and MULTI INCR EXPIRE count on one key, exactly and
             without an error; also with a round trip of 20 ms between the members

The libraries are installed with pip and npm, below the build directory. What cannot be installed is skipped,
and named.
"""

import argparse
import contextlib
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from relay import Relay

HERE = Path(__file__).resolve().parent
TOOLS = Path(os.environ.get("CARGO_TARGET_DIR", HERE.parents[2] / "target")).resolve() / "tools" / "libraries"
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("RAFTMAP_")}
ENVIRONMENT["NODE_PATH"] = str(TOOLS / "node_modules")
USES = {
    "python": [str(TOOLS / "python/bin/python"), str(HERE / "uses.py")],
    "node": ["node", str(HERE / "uses.cjs")],
}
PACKAGES = {
    "python": "celery==5.7.0 Django==5.2.20 django-redis==7.0.0 Flask-Limiter==4.1.1 redis==8.2.1",
    "node": "@keyv/redis@5.1.6 connect-redis@9.0.0 ioredis@6.2.0 keyv@5.6.0 rate-limiter-flexible@11.7.1 "
    "redis@6.4.0 redis-semaphore@5.8.0 redlock@4.2.0",
}
SENTINEL_CLIENTS = {"redis_py": "python", "ioredis": "node", "node_redis": "node"}
HOT_KEY_USES = ["django_redis", "flask_limiter", "multi"]
PARTS = [*USES, "failover", "hot-key"]
FAR_ROUND_TRIP_SECONDS = 0.020


def install(language: str) -> bool:
    commands = {
        "python": [
            [sys.executable, "-m", "venv", str(TOOLS / "python")],
            [str(TOOLS / "python/bin/pip"), "install", "--quiet", *PACKAGES["python"].split()],
        ],
        "node": [["npm", "install", "--silent", "--prefix", str(TOOLS), *PACKAGES["node"].split()]],
    }
    TOOLS.mkdir(parents=True, exist_ok=True)
    return all(
        shutil.which(command[0]) and subprocess.run(command, check=False).returncode == 0
        for command in commands[language]
    )


def wait(what: str, holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 30
    while not holds():
        if time.monotonic() > deadline:
            raise TimeoutError(f"not within 30 s: {what}")
        time.sleep(0.02)


def ask(port: int, command: str) -> str:
    """The last line of a short reply; empty if the member does not listen."""
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), 10) as connection:
        connection.sendall(f"{command}\r\n".encode())
        return connection.recv(4096).decode().strip().rsplit("\n", 1)[-1]
    return ""


def free_ports() -> Iterator[int]:
    # Below the ephemeral range, so that no outgoing connection takes a port before its server binds it.
    for port in random.sample(range(20_000, 32_000), 1_000):
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            try:
                tcp.bind(("127.0.0.1", port))
                udp.bind(("127.0.0.1", port))
            except OSError:
                continue
        yield port


class Cluster:
    """Three members with two databases. Each is known by its Redis port. They meet through a relay."""

    def __init__(self, binary: Path, stack: contextlib.ExitStack) -> None:
        self.binary, self.stack, free = binary, stack, free_ports()
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftmap-")))
        self.members = {next(free): (id, next(free)) for id in (1, 2, 3)}
        self.relay = Relay(port for _, port in self.members.values())
        stack.callback(self.relay.close)
        self.running: dict[int, subprocess.Popen[bytes]] = {}
        self.start(*self.members)

    def spawn(self, name: str, *command: str) -> subprocess.Popen[bytes]:
        environment = ENVIRONMENT | {"RAFTMAP_DEV_DIR": str(self.directory / "identity")}
        with (self.directory / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(command, env=environment, stdout=log, stderr=log)
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)
        return process

    def start(self, *ports: int) -> None:
        is_new = not self.running
        peers = ",".join(f"{id}=127.0.0.1:{self.relay.public[own]}" for id, own in self.members.values())
        for port in ports:
            id, own = self.members[port]
            node = [
                f"--id={id}",
                f"--dir={self.directory / str(id)}",
                f"--listen=127.0.0.1:{own}",
                f"--advertise=127.0.0.1:{self.relay.public[own]}",
                f"--peers={peers}",
            ]
            redis = [f"--redis=127.0.0.1:{port}", "--redis-prefix=0/,1/"]
            self.running[port] = self.spawn(f"node-{id}", str(self.binary), "serve", *node, *redis)
        if is_new:
            self.spawn("init", str(self.binary), "init", f"--peers={peers}", "--timeout=60s").wait()
        wait("the members answer", lambda: all(ask(port, "DEL none") == ":0" for port in ports))

    def kill(self, port: int) -> None:
        self.running[port].kill()
        self.running[port].wait()

    def cut_off(self, port: int) -> None:
        self.relay.cut_off(self.running[port].pid)

    def reconnect(self, port: int) -> None:
        self.relay.cut_off(None)
        wait("the member answers again", lambda: ask(port, "DEL none") == ":0")


def use(cluster: Cluster, language: str, name: str) -> str:
    ports = [str(port) for port in cluster.members]
    done = subprocess.run(
        [*USES[language], name, *ports],
        env=ENVIRONMENT,
        capture_output=True,
        text=True,
        timeout=180,
        check=False,
    )
    if done.returncode:
        raise AssertionError(done.stdout + done.stderr)
    return done.stdout.strip()


def hot_key(cluster: Cluster, language: str, name: str) -> str:
    return use(cluster, language, f"contend_with_{name}")


def far_hot_key(cluster: Cluster, language: str, name: str) -> str:
    cluster.relay.delay = FAR_ROUND_TRIP_SECONDS / 2
    return hot_key(cluster, language, name)


def fail_over(cluster: Cluster, language: str, name: str) -> str:
    """The client prints `counted PORT VALUE` after each increment, with the port of its member."""
    ports = [str(port) for port in cluster.members]
    cluster.spawn(name, *USES[language], f"count_with_{name}", *ports)

    def counted() -> list[tuple[int, int]]:
        lines = (cluster.directory / f"{name}.log").read_text().split("\n")[:-1]
        return [(int(line.split()[1]), int(line.split()[2])) for line in lines if line.startswith("counted ")]

    def lose_member(lose: Callable[[int], None], bring_back: Callable[[int], None]) -> float:
        enough = len(counted()) + 20
        wait("the client counts", lambda: len(counted()) >= enough)
        (port, _), begun = counted()[-1], time.monotonic()
        lose(port)
        wait("the client counts at another member", lambda: counted()[-1][0] != port)
        pause = time.monotonic() - begun
        bring_back(port)
        return pause

    pauses = [
        lose_member(cluster.kill, cluster.start),
        lose_member(cluster.kill, cluster.start),
        lose_member(cluster.cut_off, cluster.reconnect),
    ]
    values = [value for _, value in counted()]
    if values != sorted(set(values)) or int(ask(int(ports[0]), "GET counter")) < values[-1]:
        raise AssertionError(f"an acknowledged increment was lost: {values}")
    return "paused for " + " and ".join(f"{pause:.1f} s" for pause in pauses)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("binary", metavar="BINARY", type=Path)
    parser.add_argument("parts", metavar="PART", nargs="*", default=PARTS)
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - set(PARTS):
        parser.error(f"there is no part {unknown.pop()}")
    # Unwinding stops the child processes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))

    trials: list[tuple[Callable[[Cluster, str, str], str], str, str]] = []
    for language, program in USES.items():
        has_hot_key = language == "python" and "hot-key" in arguments.parts
        if not has_hot_key and not {language, "failover"} & set(arguments.parts):
            continue
        if not install(language):
            print(f"SKIPPED: the Redis libraries of {language}: they could not be installed", flush=True)
            continue
        if language in arguments.parts:
            names = subprocess.check_output(program, env=ENVIRONMENT, text=True).split()
            trials += [(use, language, name) for name in names]
        if "failover" in arguments.parts:
            trials += [(fail_over, own, name) for name, own in SENTINEL_CLIENTS.items() if own == language]
        if has_hot_key:
            trials += [(trial, language, name) for trial in (hot_key, far_hot_key) for name in HOT_KEY_USES]

    has_failed = False
    for trial, language, name in trials:
        with contextlib.ExitStack() as stack:
            cluster = Cluster(arguments.binary.resolve(), stack)
            try:
                print(f"passed: {trial.__name__} {name} {trial(cluster, language, name)}", flush=True)
            except (AssertionError, TimeoutError, subprocess.TimeoutExpired) as error:
                for log in sorted(cluster.directory.glob("*.log")):
                    print(f"the end of {log.name}:", *log.read_text().splitlines()[-5:], sep="\n    ")
                print(f"FAILED: {trial.__name__} {name}: {error}", flush=True)
                has_failed = True
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
