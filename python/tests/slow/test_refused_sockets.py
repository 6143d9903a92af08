"""File systems that refuse a socket or its mode, as the folders do that a Mac shares with a container.

strace stands in for them, by failing the host's calls of one kind.
"""

import shutil
import socket
import stat
import subprocess
import sys
from contextlib import contextmanager

import pytest
from support import PATIENCE, Programs
from test_mounts import ask, mounted, obey, run

import raftmap

pytestmark = pytest.mark.skipif(not shutil.which("strace"), reason="needs strace")

HOST = "import raftmap, time; m = raftmap.open('map'); print(m.incr('n'), flush=True); time.sleep(3600)"


@contextmanager
def host_with(directory, call, fault, *filters):
    trace = directory / "trace"
    options = [*filters, "-f", "-o", trace, "-e", f"trace={call}", "-e", f"inject={call}:{fault}"]
    with Programs(directory) as programs:
        programs.start("strace", *options, sys.executable, "-c", HOST).wait_for_lines(1)
        assert "INJECTED" in trace.read_text()
        yield directory / "map"


def test_a_socket_that_takes_no_chmod_serves_only_its_owner(tmp_path):
    with host_with(tmp_path, "fchmodat", "error=EINVAL") as path, raftmap.open(path) as guest:
        assert guest.incr("n") == 2
        assert stat.S_IMODE((path / "SOCKET").stat().st_mode) == 0o600


def test_a_socket_gets_its_mode_by_its_path_as_on_macos(tmp_path):
    with host_with(tmp_path, "fchmod", "error=EINVAL") as path:
        assert stat.S_IMODE((path / "SOCKET").stat().st_mode) == 0o600


@pytest.mark.parametrize("error", ["EPERM", "EOPNOTSUPP"])
def test_workers_share_a_map_in_a_folder_without_sockets(tmp_path, error):
    with host_with(tmp_path, "bind", f"error={error}:when=1") as path, raftmap.open(path) as guest:
        assert guest.incr("n") == 2
        assert not (path / "SOCKET").exists()


def test_workers_share_a_map_in_a_folder_that_keeps_a_dead_hosts_socket(tmp_path, monkeypatch):
    raftmap.open(tmp_path / "volume/map").close()
    monkeypatch.chdir(tmp_path / "volume/map")
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind("SOCKET")

    with (
        mounted(tmp_path / "folder", "bindfs", tmp_path / "volume") as folder,
        host_with(folder, "unlinkat", "error=EOPNOTSUPP", "-P", "SOCKET") as path,
        raftmap.open(path) as guest,
    ):
        assert guest.incr("n") == 2


def test_a_map_on_exfat_fuse_is_shared_and_opens_again(tmp_path):
    image = tmp_path / "image"
    run("truncate", "--size", "200M", image)
    run("mkfs.exfat", image)

    with mounted(tmp_path / "stick", "mount", "-t", "exfat-fuse", "-o", "loop", image) as stick:
        path = stick / "map"
        for count in (1, 2):
            with raftmap.open(path) as host, Programs(tmp_path) as programs:
                assert host.incr("n") == count
                assert ask(programs.call(obey, str(path)), "get") == str(count)
                assert not (path / "SOCKET").exists()

            # A kill just after the `bind` leaves this file.
            (path / "SOCKET").touch()


def test_a_lone_process_needs_no_socket_and_a_second_is_told_what_to_do(tmp_path):
    with host_with(tmp_path, "bind", "error=EPERM") as path:
        get = [sys.executable, "-m", "raftmap", "get", "n", "--dir", path, "--timeout", "1s"]
        ended = subprocess.run(get, capture_output=True, text=True, timeout=PATIENCE, check=False)
        assert "move the map to a local disk" in ended.stderr
