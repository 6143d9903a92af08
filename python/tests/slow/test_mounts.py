"""Real processes on full disks, and on two mounts of one volume that keep their locks to themselves.

The tests need root, loop devices, xfsprogs, btrfs-progs and bindfs.
"""

import itertools
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from support import PATIENCE, Program, Programs, command, path_in, wait_for

import raftmap

# Such a mount forgets nothing by itself while a test runs.
CACHES = "kernel_cache,attr_timeout=600,entry_timeout=600"


def run(*words: str | Path) -> None:
    if os.geteuid() != 0 or not shutil.which(words[0]):
        pytest.skip(f"needs root and {words[0]}")
    subprocess.run(words, check=True, capture_output=True)


@contextmanager
def mounted(at: Path, *words: str | Path) -> Iterator[Path]:
    at.mkdir()
    run(*words, at)
    try:
        yield at
    finally:
        run("umount", "--lazy", at)


@pytest.fixture(params=["ext4", "xfs", "btrfs", "tmpfs"])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    image = tmp_path / "image"
    options = "size=64m,nr_inodes=200"
    if request.param != "tmpfs":
        options = "loop"
        run("truncate", "--size", "64M" if request.param == "ext4" else "300M", image)
        run(f"mkfs.{request.param}", "-q", image)
    with mounted(tmp_path / "disk", "mount", "-t", request.param, "-o", options, image) as at:
        yield at
    image.unlink(missing_ok=True)


@pytest.fixture
def mounts(tmp_path: Path) -> Iterator[list[Path]]:
    """A map's path through two mounts, and then through the local disk beneath them."""
    volume = tmp_path / "volume"
    volume.mkdir()
    with ExitStack() as stack:
        for name in "ab":
            stack.enter_context(mounted(tmp_path / name, "bindfs", "-o", CACHES, volume))
        yield [tmp_path / name / "map" for name in ("a", "b", "volume")]


def fill(disk: Path) -> None:
    """Takes every free block, and the inodes of a disk that has few."""
    with open(disk / "other", "ab", buffering=0) as other:
        for size in (1 << 20, 4096, 1024):
            with suppress(OSError):
                while True:
                    other.write(bytes(size))
            os.fsync(other.fileno())
    with suppress(OSError):
        for number in range(200):
            (disk / f"other-{number}").touch()


def empty(disk: Path) -> None:
    os.truncate(disk / "other", 0)
    for other in disk.glob("other*"):
        other.unlink()


def obey(path: str) -> None:
    """The program of another process: reads or increments a counter for each line of its input."""
    with raftmap.open(path) as m:
        for line in sys.stdin:
            try:
                print(m.incr("n") if line == "incr\n" else m["n"])
            except raftmap.Error as error:
                print(error)


def ask(program: Program, call: str) -> str:
    """Returns the answer of `obey`. A paused program finds the call waiting when it resumes."""
    count = len(program.lines())
    assert program.stdin
    program.stdin.write(f"{call}\n".encode())
    program.stdin.flush()
    program.send_signal(signal.SIGCONT)
    program.wait_for_lines(count + 1)
    return str(program.lines()[-1])


def free_address() -> str:
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


@pytest.mark.parametrize("is_copy", [False, True])
def test_a_shared_map_on_a_full_disk_is_read_through_closes_and_kills(
    disk: Path, tmp_path: Path, is_copy: bool
) -> None:
    path = disk / "map"
    with raftmap.open(tmp_path / "map" if is_copy else path) as m:
        m.incr("n")
    if is_copy:
        # On btrfs its files are copy-on-write. A map that was never shared has no `RAFTMAP-HOST`.
        shutil.copytree(tmp_path / "map", path, ignore=shutil.ignore_patterns("RAFTMAP-HOST"))
        run("sync", "--file-system", disk)

    # These are more elections than the log has space for.
    fill(disk)
    for _ in range(10 if is_copy else 200):
        with raftmap.open(path) as m:
            assert m["n"] == 1

    with Programs(tmp_path) as programs:
        host = programs.call(obey, str(path))
        for end in (Program.kill, Program.finish, Program.kill):
            assert ask(host, "get") == "1"
            guest = programs.call(obey, str(path))
            assert ask(guest, "get") == "1"
            fill(disk)
            end(host)
            host = guest
        assert ask(host, "get") == "1"

        empty(disk)
        wait_for(lambda: ask(host, "incr") == "2", "a write")
        wait_for((path / "SOCKET").exists, "the socket")
    with raftmap.open(path) as m:
        assert m["n"] == 2


@pytest.mark.parametrize("count", [1, 2])
def test_a_member_on_a_full_disk_restarts_and_votes(disk: Path, tmp_path: Path, count: int) -> None:
    members = {id: free_address() for id in range(1, count + 1)}
    peers = ",".join(f"{id}={address}" for id, address in members.items())
    secret = tmp_path / "secret"
    raftmap.new_secret(secret)

    with Programs(tmp_path) as programs:

        def start(id: int) -> Program:
            place = "--dir", (disk if id == 1 else tmp_path) / "member", "--listen", members[id]
            cluster = "--join", ",".join(members.values()), "--identity", secret
            return programs.start(path_in("RAFTMAP"), "serve", "--id", str(id), *place, *cluster)

        running = [start(id) for id in members]
        command("init", "--peers", peers, "--identity", secret)
        client = "--servers", ",".join(members.values()), "--identity", secret, "--timeout", f"{PATIENCE}s"
        command("put", "key", "value", *client)

        for how in (signal.SIGKILL, signal.SIGTERM) * 2:
            fill(disk)
            for member in running:
                member.send_signal(how)
                assert member.wait(PATIENCE) in (0, -signal.SIGKILL)
            fill(disk)
            running = [start(id) for id in members]
            assert command("get", "key", *client).stdout.strip() == "value"


@pytest.mark.parametrize("disk", ["btrfs"], indirect=True)
def test_an_idle_follower_on_a_full_disk_that_copies_on_write_counts_as_failed(
    disk: Path, tmp_path: Path
) -> None:
    members = {id: free_address() for id in (1, 2, 3)}
    secret = tmp_path / "secret"
    raftmap.new_secret(secret)
    client = "--servers", ",".join(members.values()), "--identity", secret

    def tolerates() -> object:
        return json.loads(command("status", "--json", *client).stdout)["tolerates"]

    with ExitStack() as stack:
        for id in members:
            path = (disk if id == 3 else tmp_path) / str(id)
            stack.enter_context(raftmap.start(path, id=id, members=members, identity=secret))
        raftmap.init(members, identity=secret)
        wait_for(lambda: tolerates() == 1, "three sound members")

        run("btrfs", "subvolume", "snapshot", "-r", disk, disk / "snapshot")
        fill(disk)
        wait_for(lambda: tolerates() == 0, "the member to count as failed")
        empty(disk)
        wait_for(lambda: tolerates() == 1, "the member to count again")


@pytest.mark.parametrize("disk", ["tmpfs"], indirect=True)
def test_freed_space_lifts_the_quota_of_a_map_that_stays_open(disk: Path) -> None:
    (disk / "other").write_bytes(bytes(20 << 20))

    with raftmap.open(disk / "map", values="bytes", memory=32 << 20) as m:

        def takes(key: str) -> bool:
            with suppress(raftmap.NotDone):
                m[key] = os.urandom(100_000)
            return key in m

        assert not all(takes(str(number)) for number in range(400))
        empty(disk)
        wait_for(lambda: takes("more"), "a write")


def test_a_mount_whose_name_is_not_utf8_hides_no_other(mounts: list[Path], tmp_path: Path) -> None:
    with mounted(tmp_path / os.fsdecode(b"caf\xe9"), "mount", "-t", "tmpfs", "none") as local:
        for path in mounts[0], local / "map":
            raftmap.open(path).close()
        assert (mounts[0] / "RAFTMAP-OWNER").exists() and not (local / "map/RAFTMAP-OWNER").exists()


def test_writers_that_take_turns_see_through_the_caches_of_their_mounts(mounts: list[Path]) -> None:
    for turn, path in zip(range(1, 10), itertools.cycle(mounts)):
        with raftmap.open(path) as m:
            assert m.incr("n") == turn
            m[f"key {turn}"] = "x" * 20_000


@pytest.mark.parametrize("call", ["get", "incr"])
def test_a_paused_writer_that_was_replaced_answers_no_call(
    mounts: list[Path], tmp_path: Path, call: str
) -> None:
    with Programs(tmp_path) as programs:
        first = programs.call(obey, str(mounts[0]))
        assert ask(first, "incr") == "1"
        first.send_signal(signal.SIGSTOP)
        second = programs.call(obey, str(mounts[1]))
        assert ask(second, "incr") == "2"

        assert "has taken the directory over" in ask(first, call)
        assert ask(second, "incr") == "3"
        guest = programs.call(obey, str(mounts[1]))
        assert ask(guest, "incr") == "4"
    with raftmap.open(mounts[2]) as m:
        assert m["n"] == 4


def test_a_forked_child_leaves_its_parent_the_directory(mounts: list[Path]) -> None:
    program = """
import os, sys, raftmap
with raftmap.open(sys.argv[1]) as m:
    if os.fork():
        assert os.wait()[1] == 0 and m.incr("n") == 1
"""
    run(sys.executable, "-c", program, mounts[0])


@pytest.mark.parametrize("disk", ["tmpfs"], indirect=True)
def test_a_map_without_space_for_a_token_is_read_but_not_written(disk: Path, tmp_path: Path) -> None:
    with raftmap.open(disk / "map") as m:
        m.incr("n")
    fill(disk)
    with mounted(tmp_path / "a", "bindfs", disk) as mount, Programs(tmp_path) as programs:
        host = programs.call(obey, str(mount / "map"))
        assert ask(host, "get") == "1"
        assert ask(host, "incr") != "2"
        empty(disk)
        wait_for(lambda: ask(host, "incr") == "2", "a write")
