"""A new Django project and a new Flask project, with the settings that the manual gives them.

Each serves logins and a rate limit from four workers while those are killed, and again after a restore.
"""

import http.client
import os
import re
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from textwrap import dedent

import pytest
from conftest import free_ports, started_members
from support import PATIENCE, Programs, host_of, wait_for

import raftmap


def examples_of(page):
    text = (Path(__file__).parents[3] / "docs/use" / page).read_text("utf-8")
    return [dedent(block) for block in re.findall(r"```python\n(.*?)```", text, re.DOTALL)]


DJANGO_SETTINGS = examples_of("django.md")[0]
FLASK_SETUP, FLASK_ON_A_CLUSTER = examples_of("rate-limits.md")
LIMIT = 100

DJANGO_URLS = f"""
from django.contrib import auth
from django.contrib.auth.models import User
from django.core.cache import cache
from django.http import HttpResponse
from django.urls import path

def login(request):
    auth.login(request, User.objects.get_or_create(username=request.GET["name"])[0])
    return HttpResponse()

def limited(request):
    cache.add("hits", 0, timeout=3600)
    return HttpResponse(status=200 if cache.incr("hits") <= {LIMIT} else 429)

urlpatterns = [
    path("login", login), path("who", lambda request: HttpResponse(str(request.user))), path("limited", limited),
]
"""
FLASK_ROUTES = f"""
import secrets
from flask import request

logins = raftmap.open("data/map").within("logins/")

@app.get("/login")
def login():
    token = secrets.token_hex()
    logins.add(token, request.args["name"], ttl=3600)
    return "", {{"Set-Cookie": f"token={{token}}"}}

@app.get("/who")
def who():
    return logins.get(request.cookies["token"], "unknown")

@app.get("/limited")
@limiter.limit("{LIMIT}/hour")
def limited():
    return ""
"""


def python(directory, *arguments):
    subprocess.run([sys.executable, *arguments], cwd=directory, check=True, timeout=2 * PATIENCE)


def django_project(directory):
    python(directory, "-m", "django", "startproject", "shop", ".")
    with (directory / "shop/settings.py").open("a") as settings:
        settings.write(DJANGO_SETTINGS)
    (directory / "shop/urls.py").write_text(DJANGO_URLS)
    python(directory, "manage.py", "migrate", "--verbosity=0")
    return "shop.wsgi"


def flask_project(directory):
    (directory / "shop.py").write_text(FLASK_SETUP + FLASK_ROUTES)
    return "shop:app"


@contextmanager
def serving(directory, application):
    """Yields a function that makes a request, and returns its status, its body and its cookies."""

    def get(path, cookies=""):
        with closing(http.client.HTTPConnection(*address, timeout=PATIENCE)) as connection:
            connection.request("GET", path, headers={"Cookie": cookies})
            response = connection.getresponse()
            given = [cookie.partition(";")[0] for cookie in response.headers.get_all("Set-Cookie", [])]
            return response.status, response.read().decode(), "; ".join(given)

    with Programs(directory) as programs:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            address = listener.getsockname()
            options = f"--bind=fd://{listener.fileno()}", "--workers=4", "--timeout=0", "--no-control-socket"
            programs.start(
                sys.executable, "-m", "gunicorn", *options, application, pass_fds=[listener.fileno()]
            )
        yield get


@pytest.mark.parametrize("project", [django_project, flask_project])
def test_logins_and_a_rate_limit_outlast_kills_and_a_restore(tmp_path, project):
    application = project(tmp_path)
    data = tmp_path / "data/map"

    with serving(tmp_path, application) as get, ThreadPoolExecutor(8) as pool:
        cookies = {name: get(f"/login?name={name}")[2] for name in ("ada", "bob")}
        statuses = []
        for _ in range(4):
            statuses += pool.map(lambda _: get("/limited")[0], range(LIMIT // 3))
            killed = host_of(data)
            os.kill(killed, signal.SIGKILL)
            wait_for(lambda: not Path(f"/proc/{killed}").exists(), "the host's end")  # noqa: B023 - Called at once.
            assert [get("/who", cookies[name])[1] for name in cookies] == list(cookies)
        assert sorted(statuses) == [200] * LIMIT + [429] * (len(statuses) - LIMIT)
        python(tmp_path, "-m", "raftmap", "backup", "--dir", data, "--out", "backup")

    data.rename(tmp_path / "lost")
    place = "--dir", data, "--id", "1", "--listen", "127.0.0.1:7001"
    python(tmp_path, "-m", "raftmap", "restore", "--from", "backup", *place, "--accept-lost-writes")
    with serving(tmp_path, application) as get:
        assert (get("/who", cookies["ada"])[1], get("/limited")[0]) == ("ada", 429)


def test_two_sites_share_a_rate_limit_through_a_cluster(tmp_path):
    with started_members(tmp_path, 3) as (members, secret, _):
        raftmap.init(members, identity=secret, timeout=PATIENCE)
        limiter = FLASK_ON_A_CLUSTER.replace("/etc/raftmap/app", str(secret))
        for id, address in members.items():
            limiter = limiter.replace(f"db-{id}:7001", address)
        setup = FLASK_SETUP.partition("limiter = ")[0] + limiter

        for site, status in [("first", 200), ("second", 429)]:
            (tmp_path / site).mkdir()
            route = "app.get('/')(limiter.limit('1/hour')(lambda: ''))"
            check = f"assert app.test_client().get('/').status_code == {status}"
            python(tmp_path / site, "-c", f"{setup}{route}\n{check}")


def test_a_django_client_reads_what_a_member_inside_django_has_cached(tmp_path):
    client, member, start_member = examples_of("django-cluster.md")
    members = {id: f"127.0.0.1:{port}" for id, port in enumerate(free_ports(3), 1)}
    secret = tmp_path / "secret"
    raftmap.new_secret(secret)
    issue = "cert", "client", "--cluster", "secret", "--name", "shop", "--out", "certificate"
    python(tmp_path, "-m", "raftmap", *issue)

    def run_django(setting, *lines):
        setting = re.sub(r"(?:db|web)-(\d):7001", lambda found: members[int(found[1])], setting)
        configure = "from django.conf import settings; settings.configure(CACHES={'default': RAFTMAP})"
        program = [
            setting.replace("/srv/shop", str(tmp_path)),
            configure,
            "from django.core.cache import cache",
        ]
        python(tmp_path, "-c", "\n".join([*program, *lines]))

    with (
        raftmap.start(tmp_path / "2", id=2, members=members, identity=secret) as second,
        raftmap.start(tmp_path / "3", id=3, members=members, identity=secret),
    ):
        init = f"raftmap.init({members}, identity='secret', timeout={PATIENCE})"
        run_django(member, start_member, init, "cache.set('color', 'green')")
        second.wait_serving(PATIENCE)
        run_django(client, "assert cache.get('color') == 'green'")
