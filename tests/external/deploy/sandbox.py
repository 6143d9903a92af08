"""Hosts on a bridge, and containers on them: network namespaces and bubblewrap, in place of machines or an engine."""

import contextlib
import itertools
import json
import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
DEPLOY = ROOT / "examples/deploy"
# Reserved for documentation (RFC 5737). The namespace of a part has no other route.
SUBNET = "192.0.2"
GATEWAY = f"{SUBNET}.1"
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# Generous, for an unoptimised binary on a busy machine.
DEADLINE_SECONDS = 120


class Failed(Exception):
    """A check did not hold."""


def require(holds: object, otherwise: str) -> None:
    if not holds:
        raise Failed(otherwise)


def passed(what: str) -> None:
    print(f"  ok: {what}")


def wait_until(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not holds():
        require(time.monotonic() < deadline, f"waited {DEADLINE_SECONDS} s in vain until {what}")
        time.sleep(0.3)


def attempt(*command: str | Path, cwd: Path | None = None) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(
            command,
            cwd=cwd,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=DEADLINE_SECONDS,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise Failed(f"`{command[-1]}` took more than {DEADLINE_SECONDS} s") from None


def output(done: subprocess.CompletedProcess[str]) -> str:
    """The standard output of a command that must have succeeded."""
    tail = " ".join(map(str, done.args[-4:]))
    require(done.returncode == 0, f"`… {tail}` exited with {done.returncode}: {done.stdout}{done.stderr}")
    return done.stdout


def run(*command: str | Path, cwd: Path | None = None) -> str:
    return output(attempt(*command, cwd=cwd))


def manual(page: str, heading: str) -> str:
    """The first shell block below a heading of a page, whose path starts at the repository's root."""
    _, _, section = (ROOT / page).read_text().partition(f"\n## {heading}\n")
    block = re.search(r"```sh\n(.*?)```", section.partition("\n## ")[0], re.DOTALL)
    if block is None:
        raise Failed(f"{page} has no commands below `{heading}`")
    return block[1]


@dataclass(frozen=True)
class Host:
    """A network namespace on the bridge."""

    namespace: str
    address: str


@dataclass(frozen=True)
class Mount:
    source: Path
    target: str
    writable: bool = False


@dataclass(frozen=True)
class Container:
    """What a command sees: `root`, with this machine's /usr and the binary under test."""

    host: Host
    root: Path
    user: int = 0
    groups: Sequence[int] = (0,)
    variables: Mapping[str, str] = field(default_factory=dict)
    mounts: Sequence[Mount] = ()
    writable_root: bool = False
    capabilities: Sequence[str] = ()


@dataclass(frozen=True)
class Process:
    """The first process of a container."""

    wrapper: subprocess.Popen[bytes]
    pid: int

    def exit_code(self) -> int | None:
        return self.wrapper.poll()

    def stop(self, by: signal.Signals = signal.SIGTERM) -> int:
        if self.exit_code() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, by)
        wait_until(f"a process stops at {by.name}", lambda: self.exit_code() is not None)
        return self.wrapper.wait()


class Sandbox:
    def __init__(self, folder: Path, binary: Path) -> None:
        self.folder = folder
        self.binary = binary
        self.logs = self.directory("logs")
        self._names = self.directory("names")
        self._numbers = itertools.count(2)
        self.publish({})
        # `ip netns` keeps its names there, and this hides the sockets of the machine's services.
        run("mount", "-t", "tmpfs", "none", "/run")
        run("ip", "link", "set", "lo", "up")
        # A fixed hardware address: a bridge otherwise takes that of a port, and ports come and go.
        run("ip", "link", "add", "bridge0", "address", "02:00:00:00:00:01", "up", "type", "bridge")
        run("ip", "address", "add", f"{GATEWAY}/24", "dev", "bridge0")

    def directory(self, name: str) -> Path:
        path = self.folder / name
        path.mkdir(parents=True, exist_ok=True)
        return path

    def add_host(self) -> Host:
        """A host with an address that none had before."""
        number = next(self._numbers)
        name, address = f"host{number}", f"{SUBNET}.{number}"
        run("ip", "netns", "add", name)
        run("ip", "link", "add", name, "type", "veth", "peer", "name", "eth0", "netns", name)
        run("ip", "link", "set", name, "master", "bridge0", "up")
        run("ip", "-n", name, "address", "add", f"{address}/24", "dev", "eth0")
        for link in ("lo", "eth0"):
            run("ip", "-n", name, "link", "set", link, "up")
        return Host(name, address)

    def remove_host(self, host: Host) -> None:
        run("ip", "link", "delete", host.namespace)
        run("ip", "netns", "delete", host.namespace)

    def publish(self, addresses: Mapping[str, str]) -> None:
        """Replaces the host names that all containers can resolve."""
        new = self._names / "hosts.new"
        new.write_text("".join(f"{address} {name}\n" for name, address in addresses.items()))
        new.replace(self._names / "hosts")

    def new_root(self) -> Path:
        """A root directory for containers, in which a name is looked up only among the published ones."""
        root = self.directory(f"roots/{next(self._numbers)}")
        for name in ("etc", "run", "var/lib", "tmp"):
            (root / name).mkdir(parents=True)
        (root / "tmp").chmod(0o1777)
        for name in ("bin", "sbin", "lib", "lib64"):
            (root / name).symlink_to(f"usr/{name}")
        (root / "etc/nsswitch.conf").write_text("hosts: files\n")
        (root / "etc/hosts").symlink_to("/names/hosts")
        return root

    def attempt(self, container: Container, *command: str) -> subprocess.CompletedProcess[str]:
        return attempt(*self._wrapped(container, command))

    def run(self, container: Container, *command: str) -> str:
        return output(self.attempt(container, *command))

    def start(self, container: Container, command: Sequence[str], log: str) -> Process:
        reader, writer = os.pipe()
        with (self.logs / log).open("ab") as file:
            wrapper = subprocess.Popen(
                self._wrapped(container, command, "--info-fd", str(writer)),
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                pass_fds=[writer],
            )
        os.close(writer)
        with os.fdopen(reader) as pipe:
            info = pipe.read()
        require(info, f"bubblewrap could not start {log}")
        return Process(wrapper, json.loads(info)["child-pid"])

    def kill_all(self) -> None:
        """Kills every other process of this PID namespace, whose first process this is."""
        assert os.getpid() == 1
        for entry in Path("/proc").glob("[0-9]*"):
            if entry.name != "1":
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(entry.name), signal.SIGKILL)

    def _wrapped(self, container: Container, command: Sequence[str], *options: str) -> list[str]:
        line = ["nsenter", f"--net=/run/netns/{container.host.namespace}"]
        line += ["bwrap", *options, "--unshare-pid", "--as-pid-1", "--chdir", "/"]
        line += ["--bind", str(container.root), "/", "--proc", "/proc", "--dev", "/dev"]
        line += ["--ro-bind", "/usr", "/usr", "--ro-bind", str(self._names), "/names"]
        if not any(mount.target == "/usr/local/bin" for mount in container.mounts):
            line += ["--tmpfs", "/usr/local/bin", "--ro-bind", str(self.binary), "/usr/local/bin/raftmap"]
        for mount in container.mounts:
            if not mount.target.startswith("/usr/"):
                # bubblewrap would create the parents of a mount point for root alone.
                (container.root / mount.target.lstrip("/")).parent.mkdir(parents=True, exist_ok=True)
            line += ["--bind" if mount.writable else "--ro-bind", str(mount.source), mount.target]
        if not container.writable_root:
            line += ["--remount-ro", "/"]
        kept = "".join(f",+{name.lower()}" for name in container.capabilities)
        line += ["/usr/bin/setpriv", f"--reuid={container.user}", f"--regid={container.groups[0]}"]
        line += [f"--groups={','.join(map(str, container.groups))}", "--no-new-privs"]
        line += ["--inh-caps=-all", f"--bounding-set=-all{kept}", "/usr/bin/env", "-i", f"PATH={PATH}"]
        return [*line, *(f"{name}={value}" for name, value in container.variables.items()), *command]
