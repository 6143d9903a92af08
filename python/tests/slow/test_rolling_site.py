"""Workers of the last release and of this one beside each other. `tests/released/build` makes that release's package."""

import ast
import os
import subprocess
import sys
from contextlib import ExitStack

import pytest
from conftest import free_ports, started_members
from support import PATIENCE, path_in, wait_for

import raftmap

WORKER = """
import sys, django.conf
location, options = eval(sys.argv[1])
django.conf.settings.configure(
    SECRET_KEY="of a test",
    CACHES={"default": {"BACKEND": "raftmap.django.Cache", "LOCATION": location, "OPTIONS": options}},
)
import raftmap, raftmap.limits
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache, caches

counts = raftmap.limits.Storage(f"raftmap://{location}", **options)
# The last release opens its map when the cache is constructed.
cache.default_timeout

def log_in(name):
    session = SessionStore()
    session["user"] = name
    session.create()
    return session.session_key

print(repr(raftmap.__version__), flush=True)
for line in sys.stdin:
    try:
        print(repr(eval(line)), flush=True)
    except raftmap.Error as error:
        print(repr(f"failed: {error}"), flush=True)
"""


class Worker:
    """A process of a site, which evaluates the expressions that it is called with."""

    def __init__(self, is_old, location, options):
        package = {"PYTHONPATH": path_in("RELEASED_PYTHON")} if is_old else {}
        self._process = subprocess.Popen(
            [sys.executable, "-B", "-c", WORKER, repr((str(location), options | {"timeout": PATIENCE}))],
            env=os.environ | package,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert (ast.literal_eval(self._process.stdout.readline()) == "0.8.0") == is_old

    def __call__(self, expression):
        print(expression, file=self._process.stdin, flush=True)
        return ast.literal_eval(self._process.stdout.readline())

    def stop(self):
        if self._process.returncode is None:
            self._process.communicate(timeout=PATIENCE)


class Site:
    def __init__(self, stack):
        self._stack = stack
        self._logins = {}
        self._hits = 0

    def start(self, is_old, location, options):
        worker = Worker(is_old, location, options)
        self._stack.callback(worker.stop)
        return worker

    def visit(self, *workers):
        """Logs in, logs out, counts and locks at each worker, and checks all of that at the others."""
        for worker, other in zip(workers, [*workers[1:], workers[0]], strict=True):
            self._logins[worker("log_in('ada')")] = "ada"
            self._logins[ended := worker("log_in('bob')")] = None
            assert other(f"SessionStore({ended!r}).flush()") is None

            self._hits += 1
            assert worker("cache.add('hits', 0, None), cache.incr('hits')")[1] == self._hits
            assert worker("counts.incr('ada', 3600)") == self._hits
            take = f"cache.lock('job{self._hits}').acquire(blocking=False)"
            assert (worker(take), other(take)) == (True, False)

        for worker in workers:
            assert {key: worker(f"SessionStore({key!r}).get('user')") for key in self._logins} == self._logins
            assert worker("cache.lock('job1').locked()") is True

    def finish(self, workers, m):
        """Waits for the move, which all workers must notice."""
        wait_for(lambda: workers[0]("cache.get('hits'), counts.get('ada')") and not m, "the move")
        self.visit(*workers)
        assert not m and workers[-1]("cache.keys('hit?')") == ["hits"]


@pytest.fixture
def site():
    with ExitStack() as stack:
        yield Site(stack)


def test_the_workers_on_a_path_are_restarted_one_at_a_time(site, tmp_path):
    old = site.start(True, tmp_path / "map", {})
    site.visit(old)
    new = [site.start(False, tmp_path / "map", {}) for _ in range(2)]
    site.visit(old, *new)
    clear = "type(caches['default'])(location, {}).clear()"
    assert "a process of raftmap 0.8.0" in new[0](clear)

    old.stop()
    site.visit(*new)
    with raftmap.open(tmp_path / "map") as m:
        wait_for(lambda: m._reader().can_hide().wait(), "the rise of the cluster version")
        site.finish(new, m)


def test_three_members_in_django_are_restarted_one_at_a_time(site, tmp_path):
    members = {id: f"127.0.0.1:{port}" for id, port in enumerate(free_ports(3), 1)}
    raftmap.new_secret(secret := str(tmp_path / "secret"))

    def start(is_old, id):
        return site.start(is_old, tmp_path / str(id), {"id": id, "members": members, "identity": secret})

    workers = [start(True, id) for id in members]
    workers[0](f"raftmap.init({members}, identity={secret!r}, timeout={PATIENCE})")
    for id in members:
        site.visit(*workers)
        workers[id - 1].stop()
        workers[id - 1] = start(False, id)
    with raftmap.connect(members, identity=secret, timeout=PATIENCE) as m:
        site.finish(workers, m)


def test_the_clients_of_a_cluster_are_restarted_after_its_members(site, tmp_path):
    with started_members(tmp_path, 1) as (members, secret, (m,)):
        raftmap.init(members, identity=secret, timeout=PATIENCE)
        place = members[1], {"identity": str(secret)}
        # The old worker is connected, and has stored nothing.
        old, new = site.start(True, *place), site.start(False, *place)
        assert old("cache.get('a'), counts.get('a')") == (None, 0)
        site.visit(new, old)
        assert m
        old.stop()
        site.finish([new], m)
