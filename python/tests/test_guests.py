"""A guest's gets from the view of its host, and its waits on the host's socket."""

import sys

import pytest
from conftest import in_thread, wait_until
from programs import hosting

import raftmap


@pytest.fixture
def host(tmp_path):
    with hosting(tmp_path):
        yield


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has views")
def test_gets_come_from_the_view_and_follow_every_write(host, tmp_path, face):
    with raftmap.open(tmp_path) as m:
        hits = m._client.handle.view_reads

        def hits_and_finds(scope, value):
            before = hits()
            assert scope.get("color") == value
            return hits() > before

        for scope in (face(m), face(m.within("car/"))):
            for value in ("red", "green", None):
                scope.set("color", value) if value else scope.delete("color")
                wait_until(lambda: hits_and_finds(scope, value))  # noqa: B023 - It is called at once.


def test_threads_of_a_guest_each_get_their_own_responses(host, tmp_path):
    with raftmap.open(tmp_path) as m:

        def count(key):
            for number in range(1, 101):
                assert (m.incr(key), m[key]) == (number, number)
            m[key] = "x" * 500_000
            return len(m[key])

        results = [in_thread(count, f"thread/{number}") for number in range(4)]
        assert [result() for result in results] == [500_000] * 4
