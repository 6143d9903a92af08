"""Servers that fork from C, change their user, or run greenlets."""

import http.client
import os
import signal
import socket
import sys
from contextlib import closing
from pathlib import Path

import pytest
from support import LONG_TTL, PATIENCE, Programs, assert_exact

import raftmap

SERVICE = 65534
APPLICATION = """
import raftmap

m = raftmap.open("home/data/map")

def application(environ, start_response):
    start_response("200 OK", [])
    with m.lock("job"):
        return [b"%d" % m.incr("hits")]
"""
GUNICORN = [sys.executable, "-m", "gunicorn", "--bind=fd://{fd}", "--no-control-socket", "--workers=2"]
UWSGI = [str(Path(sys.executable).with_name("uwsgi")), "-H", sys.prefix, "--master", "-p", "2", "--need-app"]
UWSGI += ["--die-on-term", "--http-socket", "fd://{fd}", "--wsgi-file", "site_app.py"]


@pytest.fixture
def programs(tmp_path):
    (tmp_path / "home").mkdir()
    (tmp_path / "site_app.py").write_text(APPLICATION)
    with Programs(tmp_path) as programs:
        yield programs


def count_through_two_runs(programs, command):
    sums = []
    for _ in range(2):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            address = listener.getsockname()
            arguments = [word.format(fd=listener.fileno()) for word in command]
            server = programs.start(*arguments, pass_fds=[listener.fileno()])
        for _ in range(10):
            with closing(http.client.HTTPConnection(*address, timeout=PATIENCE)) as connection:
                connection.request("GET", "/")
                sums.append(int(connection.getresponse().read()))

        server.send_signal(signal.SIGTERM)
        server.wait(PATIENCE)
        assert "panicked" not in server.log() and "Traceback" not in server.log()
    assert_exact(sums, 20)


@pytest.mark.parametrize(
    "command",
    [
        UWSGI,
        [*GUNICORN, "--worker-class=gevent", "site_app"],
        [*GUNICORN, "-kgevent", "--preload", "site_app"],
    ],
    ids=["uwsgi", "gevent", "gevent after a preload"],
)
def test_the_workers_count(programs, command):
    count_through_two_runs(programs, command)


@pytest.mark.skipif(os.getuid() != 0, reason="only root can change its user")
def test_a_master_that_is_root_hosts_for_the_owner_of_the_directory(programs, tmp_path):
    for folder in tmp_path.parents[1], tmp_path.parent, tmp_path:
        folder.chmod(0o711)
    os.chown(tmp_path / "home", SERVICE, SERVICE)

    count_through_two_runs(programs, [*GUNICORN, "--preload", f"--user={SERVICE}", "site_app"])
    assert {path.lstat().st_uid for path in (tmp_path / "home").rglob("*")} == {SERVICE}


def wait_in_greenlets(patches):
    import gevent
    from gevent import monkey

    if patches:
        monkey.patch_all()
    m = raftmap.open("map")

    def take_lock():
        with m.lock("job", ttl=LONG_TTL):
            m["taken"] = True

    with m.watch("taken") as changes:
        with m.lock("job", ttl=LONG_TTL):
            waiters = [gevent.spawn(take_lock), gevent.spawn(changes.next)]
            counters = [gevent.spawn(m.transact, lambda t: t.set("n", t.get("n", 0) + 1)) for _ in range(20)]
            gevent.joinall(counters, raise_error=True)
            assert m["n"] == 20 and not any(waiter.ready() for waiter in waiters)
        assert waiters[1].get().key == "taken"

    # A timeout ends a wait, and nothing is left that keeps gevent's loop busy.
    with m.watch() as changes, gevent.Timeout(0.1, False):
        changes.next()
    gevent.wait()


@pytest.mark.parametrize("patches", [True, False])
def test_a_wait_for_a_lock_or_a_watch_lets_other_greenlets_run(programs, patches):
    programs.call(wait_in_greenlets, patches).finish()


def count_once():
    sys.stdin.read()
    raftmap.open("home/data/map").incr("hits")


@pytest.mark.skipif(os.getuid() != 0, reason="only root can give files away")
def test_several_processes_of_root_create_a_map_for_the_owner_together(programs, tmp_path):
    os.chown(tmp_path / "home", SERVICE, SERVICE)
    started = [programs.call(count_once) for _ in range(4)]
    for program in started:
        program.stdin.close()
    for program in started:
        program.finish()
    assert {path.lstat().st_uid for path in (tmp_path / "home").rglob("*")} == {SERVICE}
