"""Runs the tests of Django, django-redis and `limits` on the two backends. They come from the installed versions' sdists."""

import json
import os
import re
import subprocess
import sys
import tarfile
from importlib.metadata import version
from pathlib import Path

import pytest
from conftest import started_members
from support import PATIENCE

import raftmap

ADAPTERS = Path(__file__).with_name("outside")
PROJECTS = "django", "django_redis", "limits"


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    """The folder of each project's source."""
    folder = tmp_path_factory.mktemp("sources")
    wanted = [f"{name}=={version(name)}" for name in PROJECTS]
    download = "download", "--quiet", "--no-deps", "--no-binary", ",".join(PROJECTS), "--dest", folder
    subprocess.run([sys.executable, "-m", "pip", *download, *wanted], check=True)
    for file in list(folder.glob("*.tar.gz")):
        with tarfile.open(file) as archive:
            tests = [
                member for member in archive if member.isfile() and member.name.split("/")[1:2] == ["tests"]
            ]
            archive.extractall(folder, tests)
    return {name: folder / f"{name}-{version(name)}" for name in PROJECTS}


@pytest.fixture(params=["path", "cluster"])
def run(request, tmp_path):
    """A function that runs Python with the adapters, on a map of either kind, and returns its output."""

    def run_at(location, options):
        def run(directory, *arguments):
            modules = os.pathsep.join([str(ADAPTERS), str(Path(raftmap.__file__).parents[1])])
            settings = {"PYTHONPATH": modules, "LOCATION": location, "OPTIONS": json.dumps(options)}
            ended = subprocess.run(
                [sys.executable, "-B", *arguments],
                cwd=directory,
                env=os.environ | settings,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                check=False,
            )
            print(ended.stdout)
            assert ended.returncode == 0
            return ended.stdout

        return run

    if request.param == "path":
        yield run_at(str(tmp_path / "map"), {})
        return
    with started_members(tmp_path, 3) as (members, secret, _):
        raftmap.init(members, identity=secret, timeout=PATIENCE)
        yield run_at(",".join(members.values()), {"identity": str(secret), "timeout": PATIENCE})


def test_djangos_tests_of_caches_and_sessions_pass(sources, run):
    output = run(
        sources["django"] / "tests", "-m", "django", "test", "--settings=django_settings", "django_cases"
    )
    assert int(re.search(r"Ran (\d+) tests", output)[1]) > 150


def test_the_tests_of_limits_pass(sources, run):
    files = "tests/test_storage.py", "tests/test_strategy.py", "tests/integration/test_concurrency.py"
    # The project's own fixtures start servers for the other storages.
    options = "--quiet", "--noconftest", "-p", "limits_plugin", "-p", "no:cacheprovider", "-W", "ignore"
    output = run(sources["limits"], "-m", "pytest", *options, *files)
    assert int(re.search(r"(\d+) passed", output)[1]) > 20


def test_the_backend_tests_of_django_redis_pass_unless_they_need_redis(sources, run):
    options = (
        "--quiet",
        "--noconftest",
        "-p",
        "django_redis_plugin",
        "-p",
        "no:cacheprovider",
        "-c",
        os.devnull,
    )
    output = run(sources["django_redis"], "-m", "pytest", *options, "tests/test_backend.py")
    assert re.search(r"(\d+) passed, (\d+) deselected", output).groups() == ("57", "38")


HITS = """
import limits, limits.storage, limits.strategies, raftmap.limits
storage, limit = limits.storage.storage_from_string("raftmap://map"), limits.parse("2/day")
for name, strategy in limits.strategies.STRATEGIES.items():
    limiter = strategy(storage)
    hits = [limiter.hit(limit, name) for _ in range(3)]
    print(limits.__version__, hits, limiter.get_window_stats(limit, name).remaining)
"""


@pytest.mark.parametrize(("old", "strategies"), [("3.12.0", 0), ("3.13.0", 3), ("4.8.0", 4), ("5.0.0", 3)])
def test_each_version_of_limits_that_flask_limiter_accepts_works(tmp_path, old, strategies):
    install = "install", "--quiet", "--no-compile", "--target", tmp_path / "old", f"limits=={old}"
    subprocess.run([sys.executable, "-m", "pip", *install], check=True)
    modules = os.pathsep.join([str(tmp_path / "old"), str(Path(raftmap.__file__).parents[1])])
    environment = os.environ | {"PYTHONPATH": modules}
    ended = subprocess.run(
        [sys.executable, "-c", HITS],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.stdout.splitlines() == [f"{old} [True, True, False] 0"] * strategies, ended.stderr
    assert ("needs limits 3.13 or later" in ended.stderr) == (strategies == 0)
