"""What the Django backend promises about time, which needs an otherwise idle machine. `.ci/full frameworks` runs this."""

import http.client
import os
import signal
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from conftest import free_ports
from support import PATIENCE, Programs, command, wait_for

import raftmap
from raftmap.django import Cache

QUOTA = 8 << 20
PAGE_BYTES = 30_000
OUTAGE_SECONDS = 60

SETTINGS = """
import os
SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = "of a test", ["*"], "urls"
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth"]
DATABASES = {{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}}}}
MIDDLEWARE = ["django.contrib.sessions.middleware.SessionMiddleware"]
MIDDLEWARE += ["django.contrib.auth.middleware.AuthenticationMiddleware"]
SESSION_ENGINE = "django.contrib.sessions.backends.cache"
OPTIONS = {{"id": int(os.environ["MEMBER"]), "members": {members!r}, "identity": "secret"}}
CACHES = {{"default": {{"BACKEND": "raftmap.django.Cache", "LOCATION": os.environ["VOLUME"], "OPTIONS": OPTIONS}}}}
"""
WSGI = """
import raftmap.django
from django.core.wsgi import get_wsgi_application

application = get_wsgi_application()
raftmap.django.start_member()
"""
URLS = f"""
import os
from django.contrib import auth
from django.http import HttpResponse
from django.urls import path
from django.views.decorators.cache import cache_page

def login(request, name):
    request.session["user"] = name
    return HttpResponse()

urlpatterns = [
    path("plain", lambda request: HttpResponse(os.getpid())),
    path("login/<name>", login),
    path("logout", lambda request: HttpResponse(auth.logout(request))),
    path("who", lambda request: HttpResponse(request.session.get("user"))),
    path("page/<n>", cache_page(3600)(lambda request, n: HttpResponse(os.urandom({PAGE_BYTES // 2}).hex()))),
]
"""


class Machine:
    """One member's site, under gunicorn with its defaults: one worker, which is killed after 30 s of silence."""

    def __init__(self, programs, id):
        self._programs = programs
        self._id = id
        self.start()

    def variables(self, volume):
        return "env", "DJANGO_SETTINGS_MODULE=settings", f"MEMBER={self._id}", f"VOLUME={volume}"

    def start(self):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self._address = listener.getsockname()
            server = (
                sys.executable,
                "-m",
                "gunicorn",
                f"--bind=fd://{listener.fileno()}",
                "--no-control-socket",
            )
            variables = self.variables(self._programs.directory / f"volume-{self._id}")
            self.gunicorn = self._programs.start(*variables, *server, "wsgi", pass_fds=[listener.fileno()])

    def kill(self):
        os.killpg(self.gunicorn.pid, signal.SIGKILL)
        self.gunicorn.wait()

    def get(self, path, cookie=""):
        """Returns the status, the body and the cookie of the response."""
        with closing(http.client.HTTPConnection(*self._address, timeout=PATIENCE)) as connection:
            connection.request("GET", path, headers={"Cookie": cookie, "Host": "shop"})
            response = connection.getresponse()
            return (
                response.status,
                response.read().decode(),
                response.headers.get("Set-Cookie", "").split(";")[0],
            )

    def timed_get(self, path):
        begun_at = time.monotonic()
        return self.get(path)[0], time.monotonic() - begun_at


def test_a_site_on_three_members_outlasts_a_crawl_a_migration_and_an_outage(tmp_path):
    members = {id: f"127.0.0.1:{port}" for id, port in enumerate(free_ports(3), 1)}
    for name, code in {"settings": SETTINGS.format(members=members), "wsgi": WSGI, "urls": URLS}.items():
        (tmp_path / f"{name}.py").write_text(code)
    raftmap.new_secret(secret := tmp_path / "secret")

    with Programs(tmp_path) as programs, ThreadPoolExecutor(3) as pool:
        first, second, third = machines = [Machine(programs, id) for id in members]
        raftmap.init(members, identity=secret, timeout=PATIENCE)
        command("quota", str(QUOTA), "--servers", ",".join(members.values()), "--identity", secret)
        worker, cookies = first.get("/plain")[1], {}

        def log_in(name):
            status, _, cookies[name] = machines[len(cookies) % 3].get(f"/login/{name}")
            assert status == 200

        def assert_all_are_logged_in(machine):
            assert {name: machine.get("/who", cookie)[1] for name, cookie in cookies.items()} == {
                name: name for name in cookies
            }

        # Three crawlers cache five times the quota, while users log in.
        pages = 5 * QUOTA // PAGE_BYTES
        statuses = pool.map(lambda number: machines[number % 3].get(f"/page/{number}")[0], range(pages))
        for number, status in enumerate(statuses):
            assert status == 200
            if number % 10 == 0:
                log_in(f"user-{number}")
        assert_all_are_logged_in(first)
        assert first.get("/page/last")[1] == second.get("/page/last")[1]

        # A deploy stops a machine for longer than the cluster takes to replace it, and migrates without its volume.
        third.kill()
        time.sleep(15)
        job = *third.variables(tmp_path / "job"), sys.executable, "-m", "django"
        programs.start(*job, "migrate").finish()
        programs.start(*job, "shell", "-c", "from django.core.cache import cache; cache.add('a', 1)").finish()
        assert not (tmp_path / "job").exists()
        third.start()
        assert_all_are_logged_in(third)

        # The first request of the outage takes the timeout. From then on, visitors of pages delay no others.
        second.kill()
        third.kill()
        end = time.monotonic() + OUTAGE_SECONDS
        status, seconds = first.timed_get("/login/first")
        assert status == 500 and seconds < 12
        # Neither a visit nor a logout may end a session in the browser alone.
        for path in "/who", "/logout":
            assert first.get(path, cookies["user-0"])[::2] == (500, "")
        waits = []
        while time.monotonic() < end:
            of_cache = [pool.submit(first.get, path) for path in (f"/page/{len(waits)}", "/login/late")]
            status, seconds = first.timed_get("/plain")
            assert [status, *(request.result()[0] for request in of_cache)] == [200, 500, 500]
            waits.append(seconds)
            time.sleep(0.1)
        print(f"{len(waits)} plain pages in the outage: the slowest took {max(waits):.2f} s")
        assert max(waits) < 1

        second.start()
        third.start()
        wait_for(lambda: first.get("/page/after")[0] == 200, "the recovery")
        log_in("after")
        assert_all_are_logged_in(first)
        assert first.get("/plain")[1] == worker and "WORKER TIMEOUT" not in first.gunicorn.log()


def test_a_set_costs_the_same_beside_a_million_entries_as_beside_a_thousand(tmp_path):
    """Both caches are at their bound and get new keys, so the costs include counting and evicting."""

    def cost(entries, writes):
        cache = Cache(
            tmp_path / str(entries), {"OPTIONS": {"MAX_ENTRIES": entries, "timeout": 10 * PATIENCE}}
        )
        cache.set_many(dict.fromkeys(map(str, range(entries)), "value"), 3600)
        begun_at = time.process_time()
        for number in range(writes):
            cache.set(f"new-{number}", "value", 3600)
        return (time.process_time() - begun_at) / writes

    # An eviction makes space for a third of the entries.
    small, large = cost(1_000, 5_000), cost(1_000_000, 340_000)
    print(
        f"a set takes {small * 1e6:.0f} us of CPU beside a thousand, and {large * 1e6:.0f} beside a million"
    )
    assert large < 2 * small
