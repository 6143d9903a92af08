"""A guest's read snapshot keeps its tables open, of which its host knows nothing."""

import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from support import wait_for

import raftmap

HOST = "import raftmap, sys; m = raftmap.open(sys.argv[1], memory=16 << 20); print(flush=True); input()"


def has_deleted_table():
    links = []
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            links.append(os.readlink(descriptor))
    return any("/table-" in link and link.endswith("(deleted)") for link in links)


@pytest.mark.skipif(os.getuid() != 0, reason="only root can mount a small disk")
def test_a_guests_iterator_gives_up_replaced_tables_once_the_disk_is_low(tmp_path):
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=256m", "tmpfs", tmp_path], check=True)
    host = subprocess.Popen([sys.executable, "-c", HOST, tmp_path / "map"], stdin=-1, stdout=-1)
    try:
        host.stdout.readline()
        with raftmap.open(tmp_path / "map", values="bytes") as m:

            def overwrite():
                m.update({f"{number:04}": os.urandom(8000) for number in range(2000)})

            overwrite()
            keys = iter(m)
            next(keys)
            wait_for(lambda: overwrite() or has_deleted_table(), "a merge")
            assert len([next(keys) for _ in range(100)]) == 100

            with suppress(OSError), (tmp_path / "logs").open("wb", buffering=0) as logs:
                while True:
                    logs.write(bytes(1 << 20))
            wait_for(lambda: not has_deleted_table(), "the release of the tables")
            with pytest.raises(raftmap.NotDone):
                list(keys)
    finally:
        host.kill()
        host.communicate()
        subprocess.run(["umount", "--lazy", tmp_path], check=True)
