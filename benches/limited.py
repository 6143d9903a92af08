"""For `large.py` and `large_cluster.py`: processes in a memory cgroup, whose limit counts the page cache too."""

import json
import os
import select
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Self

Figures = dict[str, float]

ROOT = Path("/sys/fs/cgroup")


class Failed(Exception):
    """A process gave no result."""


def parent_group() -> Path:
    """With version 1, this process's group. With version 2 a group with processes can have no limited
    children, so it is the nearest one above that can."""
    lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    for _, controllers, name in lines:
        if "memory" in controllers.split(","):
            own = ROOT / "memory" / name.lstrip("/")
            return own if own.exists() else ROOT / "memory"  # a container sees its own group as the root
    own = ROOT / next((name for _, controllers, name in lines if not controllers), "").lstrip("/")
    for group in (own, *own.parents):
        control = group / "cgroup.subtree_control"
        if control.exists() and "memory" in control.read_text().split():
            return group
    raise SystemExit("no cgroup has the memory controller: name one with --cgroup")


@contextmanager
def group(parent: Path, memory: int, name: str = "") -> Iterator[Path]:
    """A new group with this limit and no swap."""
    path = parent / f"raftmap-large-{os.getpid()}{name}"
    try:
        path.mkdir()
    except OSError as error:
        raise SystemExit(f"cannot make a cgroup: {error}; name a writable one with --cgroup") from error
    try:
        if (path / "memory.limit_in_bytes").exists():
            (path / "memory.limit_in_bytes").write_text(str(memory))
            (path / "memory.swappiness").write_text("0")
        else:
            (path / "memory.max").write_text(str(memory))
            if (path / "memory.swap.max").exists():
                (path / "memory.swap.max").write_text("0")
        yield path
    finally:
        path.rmdir()


def drop_cached(directory: Path) -> None:
    """Pages that stay cached are charged to the group that read them, and would be free for the next one."""
    for path in filter(Path.is_file, directory.rglob("*")):
        with path.open("rb") as file:
            os.fdatasync(file)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


class Process:
    """A process in a group, which prints JSON lines. It is killed with SIGKILL at the end of the block."""

    def __init__(
        self, group: Path, step_timeout: float, *command: object, log: IO[bytes] | None = None
    ) -> None:
        self.group, self.deadline = group, time.monotonic() + step_timeout
        clock, told = os.pipe()

        # Joining a group takes milliseconds, which are no part of a start. The driver has no threads.
        def join() -> None:
            (group / "cgroup.procs").write_text("0")
            os.write(told, str(time.monotonic()).encode())

        arguments = [str(word) for word in command]
        pipe = subprocess.PIPE
        self.child = subprocess.Popen(
            arguments,
            stdin=pipe,
            stdout=pipe,
            stderr=log,
            bufsize=0,
            preexec_fn=join,  # noqa: PLW1509
        )
        self.started = float(os.read(clock, 64))
        os.close(clock)
        os.close(told)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.child.kill()
        self.child.communicate()

    def line(self) -> Figures:
        assert self.child.stdout
        if not select.select([self.child.stdout], [], [], max(0, self.deadline - time.monotonic()))[0]:
            raise Failed("no result within --step-timeout")
        if not (line := self.child.stdout.readline()):
            self.child.wait()
            raise self.failure()
        figures: Figures = json.loads(line)
        return figures

    def failure(self) -> Failed:
        files = [self.group / name for name in ("memory.oom_control", "memory.events")]
        events = [line.split() for file in files if file.exists() for line in file.read_text().splitlines()]
        if any(name == "oom_kill" and count != "0" for name, count in events):
            return Failed("killed at the memory limit")
        return Failed(f"ended with {self.child.returncode}")

    def used(self) -> Figures:
        """What the process has used since its start. It must still run."""
        try:
            files = [Path(f"/proc/{self.child.pid}/{name}").read_text() for name in ("status", "io", "stat")]
        except OSError:
            files = [""]
        if "VmHWM" not in files[0]:
            self.child.wait()
            raise self.failure()
        fields = dict(line.split(":", 1) for line in (files[0] + files[1]).splitlines())
        ticks = files[2].rsplit(")", 1)[1].split()[11:13]
        return {
            "seconds": time.monotonic() - self.started,
            "resident": int(fields["VmHWM"].split()[0]) * 1024,
            "cpu_seconds": sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK"),
            "read": int(fields["read_bytes"]),
            "written": int(fields["write_bytes"]),
        }
