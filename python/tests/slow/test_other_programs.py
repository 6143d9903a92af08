"""Python shares a map with the command `raftmap`, and with the Rust program examples/beside_python.rs."""

import json
import os
from contextlib import nullcontext

import pytest
from support import (
    LONG_TTL,
    PATIENCE,
    Programs,
    assert_exact,
    command,
    host_of,
    path_in,
    restored,
    status,
    wait_for,
)

import raftmap

ROUNDS = 30
USER = {"name": "Zoë", "roles": ["admin", None], "score": 1.5}


@pytest.fixture
def programs(tmp_path):
    with Programs(tmp_path) as programs:
        yield programs


def on_map(directory, verb, *arguments, **options):
    """Runs a command on the map in `directory`, and returns its output."""
    return command(verb, "--dir", directory, "--timeout", f"{PATIENCE}s", *arguments, **options).stdout


def holders_and_waiters(directory):
    """Returns the number of keys of the lock "total", which are internal keys."""
    return len(on_map(directory, "scan", b"\xff\xffraftmap\xc1ltotal/").splitlines())


@pytest.mark.parametrize("is_guest", [True, False], ids=["as a guest", "alone"])
def test_the_command_and_python_read_what_the_other_has_written(tmp_path, is_guest):
    directory = tmp_path / "map"
    with raftmap.open(directory) as m:
        m.update({"user/zoë": USER, "old": True})
        m.set("session", "ada", ttl=LONG_TTL)
        m.incr("hits", 40)

    with raftmap.open(directory) if is_guest else nullcontext():
        host = status("--dir", directory, "--timeout", f"{PATIENCE}s")["host_pid"]
        assert host == (os.getpid() if is_guest else None)

        pairs = [json.loads(line) for line in on_map(directory, "scan", "", "--json-lines").splitlines()]
        values = {pair["key"]: json.loads(pair["value"]) for pair in pairs}
        assert values == {"hits": 40, "old": True, "session": "ada", "user/zoë": USER}
        assert [pair["key"] for pair in pairs if "for_ms" in pair] == ["session"]
        assert json.loads(on_map(directory, "get", "user/zoë")) == USER

        assert int(on_map(directory, "add", "hits")) == 41
        on_map(directory, "put", "user/böb", json.dumps(USER), "--for", f"{LONG_TTL}s")
        on_map(directory, "put", "color", "green")
        on_map(directory, "delete", "old")

        with raftmap.open(directory) as m, raftmap.open(directory, values="str") as texts:
            assert m.incr("hits") == 42
            assert m["user/böb"] == USER and 0 < m.ttl("user/böb") <= LONG_TTL
            assert 0 < m.ttl("session") <= LONG_TTL
            assert "old" not in m

            # A bare word is no JSON.
            assert texts["color"] == "green"
            with pytest.raises(raftmap.BadValue, match="'color'"):
                m["color"]


def test_the_command_restores_pythons_backup_without_later_writes(tmp_path):
    rows = {f"user/{number:04}": {**USER, "number": number} for number in range(2000)}
    with raftmap.open(tmp_path / "map") as m:
        m.update(rows)
        m.set("session", "ada", ttl=LONG_TTL)
        backup = m.backup(tmp_path / "backup")
        m["later"] = True

    checked = json.loads(command("backup", "--check", tmp_path / "backup", "--json").stdout)
    assert backup == (checked["index"], checked["pairs"], checked["bytes"])

    with restored(tmp_path / "backup", tmp_path / "restored") as m:
        assert dict(m.items()) == {**rows, "session": "ada"}
        assert 0 < m.ttl("session") <= LONG_TTL
        assert m.incr("hits") == 1


def test_the_commands_lock_and_pythons_exclude_each_other(programs, tmp_path):
    directory = tmp_path / "map"
    with raftmap.open(directory) as m:
        with m.lock("total", ttl=LONG_TTL):
            on_map(directory, "lock", "--try", "total", "--", "true", codes=[1])

        options = "--dir", directory, "--timeout", f"{PATIENCE}s", "--ttl", f"{LONG_TTL}s"
        holder = programs.start(path_in("RAFTMAP"), "lock", *options, "total", "--", "sh", "-c", "echo; cat")
        holder.wait_for_lines(1)
        with pytest.raises(raftmap.Timeout), m.lock("total", timeout=0.2):
            pass

        holder.finish()
        with m.lock("total", timeout=PATIENCE):
            pass


def play_round(m):
    """Does what one round of the Rust program does, and returns the sum. Only the lock protects the total."""
    with m.lock("total", ttl=LONG_TTL, timeout=PATIENCE):
        m["total"] = m.get("total", 0) + 1
    return m.incr("hits")


@pytest.mark.parametrize("host", ["Python", "Rust"])
def test_rust_and_python_count_exactly_at_the_same_time(programs, tmp_path, host):
    directory = tmp_path / "map"
    with raftmap.open(directory) if host == "Python" else nullcontext():
        rust = programs.start(path_in("BESIDE_PYTHON"), directory)
        rust.wait_for_lines(1)

        with raftmap.open(directory) as m:
            assert host_of(directory) == (os.getpid() if host == "Python" else rust.pid)

            sums = []
            for _ in range(ROUNDS):
                printed = len(rust.lines())
                sums += [play_round(m) for _ in range(3)]
                rust.wait_for_lines(printed + 1)

            # If Rust was the host, Python takes over for its last round.
            m["stop"] = True
            sums += map(int, rust.finish())
            sums.append(play_round(m))

            assert_exact(sums, m["hits"])
            assert dict(m) == {"hits": len(sums), "stop": True, "total": len(sums)}


def test_rust_waits_for_the_lock_that_python_holds(programs, tmp_path):
    directory = tmp_path / "map"
    with raftmap.open(directory) as m:
        with m.lock("total", ttl=LONG_TTL):
            rust = programs.start(path_in("BESIDE_PYTHON"), directory)
            wait_for(lambda: holders_and_waiters(directory) == 2, "the Rust program's wait for the lock")
            assert dict(m) == {"hits": 1}
            m.update(total=100, stop=True)

        assert rust.finish() == ["1"]
        assert m["total"] == 101
