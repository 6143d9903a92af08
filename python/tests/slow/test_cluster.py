"""A cluster whose three members are Python processes on loopback, with clients in other processes.

The functions before the tests are the programs of those processes. Each runs until its input is closed.
"""

import asyncio
import multiprocessing
import os
import pickle
import random
import select
import signal
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from support import LONG_TTL, PATIENCE, Programs, assert_exact, command, restored, status, wait_for

import raftmap
from raftmap.django import Cache

KILLS = 5
# These lie below the ports that the system assigns, so no client takes the port of a member that is down.
PORTS = range(16_384, 32_768)


def run_member(id, members):
    with raftmap.start(f"member-{id}", id=id, members=members, identity="secret"):
        print("started")
        sys.stdin.read()


def is_input_open():
    return not select.select([sys.stdin], [], [], 0)[0]


@contextmanager
def noting_failures():
    """Surrounds one increment. One that is `NotDone` prints nothing, so the test fails if it was applied."""
    try:
        yield
    except raftmap.UnknownOutcome:
        print("unknown")
    except raftmap.NotDone as error:
        if not error.retryable:
            raise


def add_one(t):
    t["hits"] = t.get("hits", 0) + 1
    return t["hits"]


async def add_one_async(t):
    t["hits"] = await t.get("hits", 0) + 1
    return await t.get("hits")


def count_blocking(members, call):
    with raftmap.connect(members.values(), identity="secret") as m:
        while is_input_open():
            with noting_failures():
                print(m.incr("hits") if call == "incr" else m.transact(add_one))


def count_in_asyncio(members, call):
    async def count(m):
        while is_input_open():
            with noting_failures():
                print(await (m.incr("hits") if call == "incr" else m.transact(add_one_async)))

    async def count_in_two_tasks(m):
        await asyncio.gather(count(m), count(m))

    with raftmap.connect(members.values(), identity="secret") as m:
        asyncio.run(count_in_two_tasks(m.aio))


def count_once_and_close(m):
    print(m.incr("hits"), flush=True)
    m.close()


def run_member_with_children(id, members):
    """Prints the sums of a forked child, of a spawned one, and then of the member that both have closed."""
    with raftmap.start(f"member-{id}", id=id, members=members, identity="secret", timeout=PATIENCE) as m:
        m.wait_ready()
        Path("member.pickle").write_bytes(pickle.dumps(m))

        for method in "fork", "spawn":
            child = multiprocessing.get_context(method).Process(target=count_once_and_close, args=[m])
            child.start()
            child.join()
            assert child.exitcode == 0
        print(m.incr("hits"))
        sys.stdin.read()


def free_addresses():
    ports = set()
    while len(ports) < 3:
        with socket.socket(type=socket.SOCK_DGRAM) as probe, suppress(OSError):
            probe.bind(("127.0.0.1", random.choice(PORTS)))
            ports.add(probe.getsockname()[1])
    return {id: f"127.0.0.1:{port}" for id, port in enumerate(ports, 1)}


class Cluster:
    """Three members that run and have begun their cluster. `running` has the process of each."""

    def __init__(self, programs):
        self.programs = programs
        self.members = free_addresses()
        self.secret = programs.directory / "secret"
        self.running = {}
        self._place = "--servers", ",".join(self.members.values()), "--identity", self.secret

        raftmap.new_secret(self.secret)
        self.start(*self.members)
        assert raftmap.init(self.members, identity=self.secret)
        self.wait_until_all_are_ready()

    def start(self, *ids):
        for id in ids:
            self.running[id] = self.programs.call(run_member, id, self.members)
        for id in ids:
            self.running[id].wait_for_lines(1)

    def kill(self, *ids):
        for id in ids:
            member = self.running.pop(id)
            member.kill()
            assert member.wait(PATIENCE) == -signal.SIGKILL, member.log()

    def connect(self, timeout=PATIENCE, **options):
        return raftmap.connect(self.members.values(), identity=self.secret, timeout=timeout, **options)

    def leader(self):
        return wait_for(lambda: status(*self._place).get("leader"), "a leader")

    def wait_until_all_are_ready(self):
        def are_ready():
            return command("status", "--ready", *self._place, codes=(0, 1, 4)).returncode == 0

        wait_for(are_ready, "three members that have every write")


@pytest.fixture
def cluster(tmp_path):
    with Programs(tmp_path) as programs:
        yield Cluster(programs)


def test_no_sum_comes_twice_and_none_is_lost_while_leaders_are_killed(cluster):
    clients = [
        cluster.programs.call(program, cluster.members, call)
        for program in (count_blocking, count_in_asyncio)
        for call in ("incr", "transact")
    ]

    def wait_for_each_client():
        wanted = [len(client.lines()) + 10 for client in clients]
        for client, count in zip(clients, wanted, strict=True):
            client.wait_for_lines(count)

    # The two other members serve while the leader is down. It then returns, and is needed for the next majority.
    for _ in range(KILLS):
        wait_for_each_client()
        leader = cluster.leader()
        cluster.kill(leader)
        wait_for_each_client()
        cluster.start(leader)
        cluster.wait_until_all_are_ready()

    lines = [line for client in clients for line in client.finish()]
    sums = [int(line) for line in lines if line != "unknown"]
    in_doubt = len(lines) - len(sums)

    # Only the disks have the counter after this.
    cluster.kill(*cluster.members)
    cluster.start(*cluster.members)
    with cluster.connect() as m:
        m.wait_ready()
        print(f"cluster: {KILLS} kills, {len(sums)} sums, {in_doubt} in doubt, final {m['hits']}")
        assert_exact(sums, m["hits"], in_doubt)

    # A client tries for over 30 s to learn an outcome, and a majority was up all the time.
    assert in_doubt == 0


def test_a_forked_or_pickled_member_is_a_client_of_its_cluster(cluster, tmp_path):
    cluster.running[3].finish()
    member = cluster.programs.call(run_member_with_children, 3, cluster.members)
    member.wait_for_lines(3)
    assert member.lines() == ["1", "2", "3"]

    # The children have closed their maps, and their parent is still a member.
    cluster.wait_until_all_are_ready()
    member.finish()

    # Although the member's directory is free now, its pickle does not run it. It only reaches the others.
    with pickle.loads((tmp_path / "member.pickle").read_bytes()) as m:
        assert m.incr("hits") == 4
        cluster.start(3)
        cluster.wait_until_all_are_ready()


def test_a_backup_through_a_client_is_of_one_moment_while_writes_go_on(cluster, tmp_path):
    rows = {f"row/{number:04}": {"number": number} for number in range(2000)}

    def transfer(t):
        t["alice"] -= 1
        t["bob"] += 1

    with cluster.connect() as m, ThreadPoolExecutor() as pool:
        m.update(rows, alice=0, bob=0)
        m.set("session", "ada", ttl=LONG_TTL)
        m.transact(transfer)

        blocking = pool.submit(m.backup, tmp_path / "blocking")
        in_asyncio = pool.submit(asyncio.run, m.aio.backup(tmp_path / "asyncio"))
        while not (blocking.done() and in_asyncio.done()):
            m.transact(transfer)

    for name, backup in ("blocking", blocking.result()), ("asyncio", in_asyncio.result()):
        assert (backup.pairs, backup.bytes) == (len(rows) + 3, os.path.getsize(tmp_path / name))
        with restored(tmp_path / name, tmp_path / f"from-{name}") as copy:
            assert dict(copy.items("row/")) == rows
            assert copy["bob"] == -copy["alice"] >= 1
            assert 0 < copy.ttl("session") <= LONG_TTL


def test_a_new_worker_of_django_reads_without_a_majority_if_its_reads_are_weak(cluster):
    def cache_with(**options):
        options |= {"identity": str(cluster.secret), "timeout": PATIENCE}
        return Cache(cluster.members.values(), {"OPTIONS": options})

    assert cache_with().set("page", "old", None)
    cluster.wait_until_all_are_ready()
    cluster.kill(2, 3)
    # Other options stand for another process.
    assert cache_with(reads="any").get("page") == "old"


def test_without_a_majority_only_stale_reads_work_and_other_calls_time_out(cluster, tmp_path):
    with cluster.connect() as m:
        m["hits"] = 1
    cluster.wait_until_all_are_ready()

    cluster.kill(2, 3)
    with cluster.connect(reads="any") as stale:
        assert stale["hits"] == 1

    # The survivor is restarted, so that it cannot still believe that it leads, and take a write.
    cluster.kill(1)
    cluster.start(1)
    with cluster.connect(timeout=0.5) as m:
        calls = [
            lambda: m["hits"],
            lambda: m.incr("hits"),
            lambda: m.set("hits", 10),
            lambda: m.transact(add_one),
            lambda: asyncio.run(m.aio.incr("hits")),
            lambda: m.lock("job", timeout=0.5).__enter__(),
            lambda: m.wait_ready(0.5),
        ]
        for call in calls:
            with pytest.raises(raftmap.Timeout) as raised:
                call()
            assert raised.value.retryable
        with pytest.raises(raftmap.NotDone):
            m.backup(tmp_path / "backup")
        assert not (tmp_path / "backup").exists()

        # The same client works again once there is a majority.
        cluster.start(2)
        m.wait_ready()
        with cluster.connect() as patient:
            assert patient.incr("hits") == 2


def test_a_write_that_no_member_answers_has_an_unknown_outcome_and_blocks_no_later_one(cluster):
    sums = []

    def signal_all(number):
        for member in cluster.running.values():
            member.send_signal(number)

    def add_unless_timeout(m):
        with suppress(raftmap.Timeout):
            return m.incr("hits")

    def count(m):
        sums.append(wait_for(lambda: add_unless_timeout(m), "a sum"))

    def is_write_in_doubt(m):
        """Returns false if the client knows that it has not sent the write, as after a stall."""
        count(m)
        signal_all(signal.SIGSTOP)
        for member in cluster.running.values():
            os.waitid(os.P_PID, member.pid, os.WSTOPPED)
        try:
            assert add_unless_timeout(m) is None
        except raftmap.UnknownOutcome:
            return True
        finally:
            signal_all(signal.SIGCONT)
        return False

    with cluster.connect(timeout=1) as m:
        wait_for(lambda: is_write_in_doubt(m), "a write in doubt")
        count(m)

    with cluster.connect() as m:
        assert_exact(sums, m["hits"], in_doubt=1)


def test_a_client_with_a_wrong_secret_is_told_so_and_can_neither_read_nor_write(cluster, tmp_path):
    raftmap.new_secret(tmp_path / "wrong")
    with cluster.connect() as m:
        m["hits"] = 1

        with raftmap.connect(
            cluster.members.values(), identity=tmp_path / "wrong", timeout=PATIENCE
        ) as other:
            calls = [
                lambda: other["hits"],
                lambda: other.incr("hits"),
                lambda: other.transact(add_one),
                lambda: asyncio.run(other.aio.set("hits", 10)),
            ]
            for call in calls:
                with pytest.raises(
                    raftmap.NotDone, match="name the secret of its cluster.* with `identity`"
                ) as raised:
                    call()
                assert type(raised.value) is raftmap.NotDone and not raised.value.retryable

        assert dict(m) == {"hits": 1}
