"""Runs the tests of Django and of `limits` on the two backends. They come from the installed versions' sdists."""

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


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    """The folder of each project's source."""
    folder = tmp_path_factory.mktemp("sources")
    wanted = [f"{name}=={version(name)}" for name in ("django", "limits")]
    download = "download", "--quiet", "--no-deps", "--no-binary", "django,limits", "--dest", folder
    subprocess.run([sys.executable, "-m", "pip", *download, *wanted], check=True)
    for file in list(folder.glob("*.tar.gz")):
        with tarfile.open(file) as archive:
            tests = [
                member for member in archive if member.isfile() and member.name.split("/")[1:2] == ["tests"]
            ]
            archive.extractall(folder, tests)
    return {name: folder / f"{name}-{version(name)}" for name in ("django", "limits")}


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
