"""The command that the package brings, and the messages that point to it."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import PATIENCE, free_ports

import raftmap
from raftmap._wording import with_python_names

REPOSITORY = Path(__file__).parents[2]


@pytest.fixture
def command(tmp_path, monkeypatch):
    """A function that runs the command in an empty directory, and returns its output."""
    monkeypatch.setenv("PYTHONPATH", str(Path(raftmap.__file__).parents[1]))
    monkeypatch.chdir(tmp_path)

    def run(line, code=0):
        arguments = [sys.executable, "-m", "raftmap", *line.split()]
        ended = subprocess.run(arguments, capture_output=True, text=True, timeout=2 * PATIENCE, check=False)
        assert ended.returncode == code, ended.stderr
        return ended.stdout + ended.stderr

    return run


def test_a_backup_is_restored_with_the_package_alone(command, m):
    m["color"] = "green"
    m.backup("backup")
    command("restore --from backup --dir new --id 1 --listen 127.0.0.1:7001 --accept-lost-writes")
    assert command("get color --dir new") == '"green"'
    command("get absent --dir new", code=1)
    assert "`raftmap.open`" in command("watch color --dir new --timeout 100ms", code=4)
    assert "Usage: raftmap get" in command("get", code=2)


def test_an_import_keeps_the_types_of_json(command, m, map_of_file):
    settings = {"release": "1.10", "port": 80, "hosts": ["a", None]}
    Path("settings.json").write_text(json.dumps(settings))
    Path(".env").write_text("ZIP=10115\nNAME=shop\n")
    place = f"--dir {map_of_file[0]} --timeout {PATIENCE}s"

    command(f"import .env {place}")
    with pytest.raises(raftmap.BadValue, match="import --json-values"):
        m["NAME"]
    for file in "settings.json", ".env":
        command(f"import {file} --json-values {place}")
    assert m == {**settings, "ZIP": "10115", "NAME": "shop"}


def test_a_map_on_a_path_grows_to_three_members_by_the_advice_of_its_refusal(command):
    with raftmap.open("data-1") as m:
        m["color"] = "green"
    members = {id: f"127.0.0.1:{port}" for id, port in enumerate(free_ports(3), 1)}

    def start(id, secret):
        return raftmap.start(f"data-{id}", id=id, members=members, identity=secret, timeout=PATIENCE)

    raftmap.new_secret("other")
    with pytest.raises(raftmap.NotDone, match="raftmap cert new-cluster --for-dir DATA_DIR --out DIR"):
        start(1, "other")

    command("cert new-cluster --for-dir data-1 --out secret")
    with start(1, "secret"), start(2, "secret") as second, start(3, "secret") as third:
        for m in second, third:
            m.wait_ready(PATIENCE)
        assert third["color"] == "green"
        assert [member.role for member in third.status().members] == ["voter"] * 3


def sources():
    """Yields the code, without comments and tests, of all Rust that the package may run outside the command."""
    unreachable = re.compile(r"/(cli|redis|http|mapreduce|typed|check|lines|tests)\b")
    for folder in "src", "storage/src", "storage/process/src", "net/src", "python/src":
        for file in (REPOSITORY / folder).rglob("*.rs"):
            if not unreachable.search(f"/{file.relative_to(REPOSITORY).as_posix()}"):
                code = file.read_text("utf-8").partition("#[cfg(test)]\nmod tests {")[0]
                yield re.sub(r"(?m)^\s*//.*|\s// .*", "", code)


def test_no_message_names_a_function_of_rust():
    code = "\n".join(sources())
    functions = set(re.findall(r"pub (?:async )?fn (\w+)", code))
    of_python = {*dir(raftmap), *dir(raftmap.Map), "identity", "listen", "members", "memory", "limit"}

    # Only a message has a backtick. A long one goes on after a backslash.
    messages = [line for line in re.sub(r"\\\n\s*", "", code).splitlines() if "`" in line]
    assert len(messages) > 80
    for message in map(with_python_names, messages):
        for name in re.findall(r"`([\w:]+)(?:\(\))?`", message):
            assert "::" not in name and name not in functions - of_python, message.strip()


def test_the_command_and_python_know_a_lock_by_the_same_name(command):
    with raftmap.open("map") as m:
        with m.within("jobs/").lock("report"):
            command("lock --try --dir map jobs/report -- true", code=1)
        command("lock --try --dir map jobs/report -- true")
