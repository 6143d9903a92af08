"""What a program sees of its member. The tests with several processes are in slow/test_workers.py."""

import contextlib
import functools
import gc
import os
import shutil
import tempfile
from pathlib import Path

import pytest
from conftest import PATIENCE, free_ports, in_threads, started_members
from programs import LONG_TTL, hosting, is_free, run, wait_until

import raftmap


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    """The list of a cluster of two, its secret, and the handles of its members."""
    with started_members(tmp_path_factory.mktemp("pair"), 2, timeout=PATIENCE) as (members, secret, running):
        raftmap.init(members, identity=secret)
        yield members, secret, running


def test_a_member_reports_its_status_readiness_and_metrics(pair, face):
    members, _, (_, second) = pair
    second.wait_serving()
    m = face(second)

    wait_until(m.readiness)
    status = m.status()
    assert (status.id, status.runs_here, status.warnings, status.unlisted_voters) == (2, True, (), ())
    assert status.members == tuple(raftmap.MemberStatus(id, "voter", members[id]) for id in members)
    assert m.metrics()["node_boot"] == 1
    assert "raftmap_voters 2\n" in m.metrics_text()
    assert m.stop_reason() is None


def test_a_mere_client_has_no_member_to_ask(pair):
    members, secret, _ = pair
    with (
        raftmap.connect(members, identity=secret) as m,
        pytest.raises(raftmap.NotDone, match="raftmap.start"),
    ):
        m.status()


def assert_threads_get_one_connection(connect):
    handles = in_threads(4, connect)
    connections = {handle._client.connection() for handle in handles}
    for handle in handles:
        handle.close()
    assert len(connections) == 1


def test_threads_that_connect_at_once_share_a_connection_in_any_order_of_the_addresses(pair):
    members, secret, _ = pair
    addresses = list(members.values())
    assert_threads_get_one_connection(lambda _: raftmap.connect(addresses, identity=secret))
    assert_threads_get_one_connection(lambda n: raftmap.connect(addresses[:: (-1) ** n], identity=secret))


def test_threads_that_start_a_new_member_at_once_share_a_connection(pair, tmp_path):
    place = {"id": 1, "members": {1: f"127.0.0.1:{free_ports(1)[0]}"}, "identity": pair[1]}
    assert_threads_get_one_connection(lambda _: raftmap.start(tmp_path / "data", **place))


def test_a_member_runs_on_without_its_handle_and_gives_the_reason_for_its_stop(tmp_path):
    members = {1: f"127.0.0.1:{free_ports(1)[0]}"}
    place = {"id": 1, "members": members, "identity": tmp_path / "secret", "timeout": PATIENCE}
    raftmap.new_secret(tmp_path / "secret")
    raftmap.start(tmp_path / "data", **place)
    gc.collect()
    assert raftmap.init(members, identity=tmp_path / "secret", timeout=PATIENCE)

    m = raftmap.start(tmp_path / "data", **place)
    assert m.status().runs_here
    # The member may create a file meanwhile.
    while (tmp_path / "data").exists():
        shutil.rmtree(tmp_path / "data", ignore_errors=True)
    with pytest.raises(raftmap.Error):
        while True:
            m.incr("hits")

    assert "deleted" in m.stop_reason(PATIENCE)
    assert not m.readiness() and "deleted" in str(m.readiness())
    with pytest.raises(raftmap.NotDone, match="deleted"):
        m.get("hits")
    with pytest.raises(raftmap.NotDone, match="deleted"):
        m.close()


def test_a_wrong_listen_address_is_refused_before_anything_is_made(tmp_path):
    with pytest.raises(ValueError, match="IP:PORT"):
        raftmap.start(tmp_path / "data", id=1, members={1: "a:1"}, identity=tmp_path, listen="7001")
    assert not list(tmp_path.iterdir())


@pytest.mark.skipif(not os.path.ismount("/dev/shm"), reason="needs a tmpfs at /dev/shm")
def test_a_member_for_other_machines_refuses_memory_unless_that_is_allowed(tmp_path: Path) -> None:
    raftmap.new_secret(tmp_path / "secret")
    [port] = free_ports(1)
    members = {1: f"127.0.0.1:{port}"}

    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        start = functools.partial(
            raftmap.start, memory, id=1, members=members, identity=tmp_path / "secret", listen=f":{port}"
        )
        with pytest.raises(raftmap.NotDone, match=r"tmpfs.*allow_ephemeral_storage=True"):
            start()
        assert not os.listdir(memory)
        start(allow_ephemeral_storage=True).close()


def test_own_reads_ask_the_leader_once_the_process_has_a_second_connection(pair):
    def program(addresses, secret):
        levels, options = [], raftmap._native.Options
        m = raftmap.connect(addresses, identity=secret, reads="own", timeout=PATIENCE)
        raftmap._native.Options = lambda *settings: levels.append(settings[-1]) or options(*settings)
        m.lock("job", ttl=LONG_TTL).acquire()
        assert m.get("own") is None and levels == []

        other = raftmap.connect(addresses[:1], identity=secret, reads="any", timeout=PATIENCE)
        other["own"] = 1
        assert m["own"] == 1 and levels == ["any", "newest"]
        m.close()
        assert is_free(other, "job")

    run(program, list(pair[0].values()), pair[1])


def test_monitoring_calls_end_at_the_timeout_beside_a_stopped_host(tmp_path, face):
    def open_in_time():
        with contextlib.suppress(raftmap.Timeout):
            return [raftmap.open(tmp_path, timeout=0.05)]

    with (
        hosting(tmp_path) as host,
        raftmap.open(tmp_path, timeout=PATIENCE),
        wait_until(open_in_time)[0] as hasty,
    ):
        host.stop()
        m = face(hasty)
        assert not m.readiness()
        for call in m.status, m.metrics, m.metrics_text:
            with pytest.raises(raftmap.Timeout):
                call()
        host.resume()
