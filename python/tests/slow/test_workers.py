"""Web servers whose workers all start the same member. tests/external/year has three such machines."""

import http.client
import json
import os
import signal
import socket
import sys
from contextlib import closing

import pytest
from support import PATIENCE, Programs, assert_exact, host_of, wait_for
from test_cluster import free_addresses

import raftmap

APPLICATION = """
import json, os, raftmap

RELEASE = {release}
m = raftmap.start("data", id=1, members={members}, identity="secret", timeout={patience})

def wsgi(environ, start_response):
    start_response("200 OK", [])
    return [json.dumps([RELEASE, m.incr("hits")]).encode()]

async def asgi(scope, receive, send):
    body = json.dumps([RELEASE, await m.aio.incr("hits")]).encode()
    await send({{"type": "http.response.start", "status": 200}})
    await send({{"type": "http.response.body", "body": body}})
"""
GUNICORN = "gunicorn --bind fd://{fd} --timeout 0 --no-control-socket --workers 3"
UVICORN = "uvicorn --fd {fd} --lifespan off"


class Site:
    """A server with a cluster of one, whose counter the test judges at its end."""

    def __init__(self, programs, command):
        self.directory = programs.directory
        self.members = {1: free_addresses()[1]}
        self.sums = []
        raftmap.new_secret(self.directory / "secret")
        self.write_release(1)

        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.port = listener.getsockname()[1]
            arguments = command.format(fd=listener.fileno()).split()
            self.master = programs.start(sys.executable, "-B", "-m", *arguments, pass_fds=[listener.fileno()])
        raftmap.init(self.members, identity=self.directory / "secret", timeout=PATIENCE)

    def write_release(self, release):
        code = APPLICATION.format(release=release, members=self.members, patience=PATIENCE)
        (self.directory / "site_app.py").write_text(code)

    def count(self):
        """Makes a request, and returns the release that has served it."""
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=2 * PATIENCE)) as connection:
            connection.request("GET", "/")
            release, total = json.loads(connection.getresponse().read())
        self.sums.append(total)
        return release

    def runner(self):
        return host_of(self.directory / "data")

    def judge(self):
        assert_exact(self.sums, self.sums[-1])
        assert "Traceback" not in self.master.log()


@pytest.fixture
def programs(tmp_path):
    with Programs(tmp_path) as programs:
        yield programs


@pytest.mark.parametrize(
    "command",
    [f"{GUNICORN} site_app:wsgi", f"{UVICORN} --workers 3 --timeout-worker-healthcheck 60 site_app:asgi"],
    ids=["gunicorn", "uvicorn"],
)
def test_another_worker_runs_the_member_after_each_kill(programs, command):
    site = Site(programs, command)
    for _ in range(3):
        site.count()
        killed = site.runner()
        os.kill(killed, signal.SIGKILL)
        wait_for(lambda: site.runner() != killed, "a takeover")  # noqa: B023 - Called at once.
    site.count()
    site.judge()


def test_the_master_of_a_preloaded_application_runs_the_member_through_a_reload(programs):
    site = Site(programs, f"{GUNICORN} --preload site_app:wsgi")
    site.count()
    site.master.send_signal(signal.SIGHUP)
    wait_for(lambda: site.count() and site.master.log().count("Worker exiting") == 3, "new workers")
    site.count()
    assert site.runner() == site.master.pid
    site.judge()


def test_new_workers_take_the_member_from_the_old_ones_that_they_overlap(programs):
    site = Site(programs, f"{GUNICORN} site_app:wsgi")
    site.count()
    old = site.runner()
    site.write_release(22)
    site.master.send_signal(signal.SIGHUP)
    wait_for(lambda: site.count() == 22 and site.runner() != old, "the new release")
    site.judge()


def test_a_reloader_restarts_the_member_with_the_application(programs):
    site = Site(programs, f"{UVICORN} --reload site_app:asgi")
    site.count()
    old = site.runner()
    # The reloader notices only changes after its first look at the files.
    wait_for(lambda: "Reloading" in site.master.log() or site.write_release(22), "a reload")
    wait_for(lambda: site.runner() != old, "the new process")
    assert site.count() == 22
    site.judge()
