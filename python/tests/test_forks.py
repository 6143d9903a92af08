"""Workers: processes that inherit a map, receive it or open it, and what they leave to each other."""

import asyncio
import ctypes
import gc
import multiprocessing
import os
import pickle
import sys
import threading
from contextlib import ExitStack, nullcontext

import pytest
from conftest import free_ports
from programs import (
    LONG_TTL,
    PATIENCE,
    Program,
    host_of,
    hosting,
    is_free,
    join_child,
    pause,
    raises,
    run,
    say,
    threads_of,
    wait_until,
)

import raftmap


@pytest.mark.parametrize("role", ["host", "guest"])
def test_a_forked_child_uses_the_inherited_map_and_its_exit_leaves_the_parents_open(tmp_path, role):
    def program(path, role):
        m = raftmap.open(path)
        counters = m.within("counters/")
        assert counters.incr("n") == 1

        if os.fork() == 0:
            assert counters.incr("n") == 2
            assert m["counters/n"] == 2
            sys.exit()
        join_child()

        assert counters.incr("n") == 3
        assert (host_of(path) == os.getpid()) == (role == "host")

    with raftmap.open(tmp_path) if role == "guest" else nullcontext():
        run(program, tmp_path, role)


def fork_while_busy(path, forks):
    """A program that forks while its threads make every kind of call."""
    m = raftmap.open(path)
    done = threading.Event()

    def transact():
        m.transact(lambda t: t.set("copy", t.get("watched")))

    def lock():
        with m.lock(f"of {os.getpid()}", ttl=LONG_TTL):
            pass

    def watch():
        with m.watch("watched") as changes:
            m["watched"] = 1
            assert changes.next(PATIENCE)

    def reopen():
        raftmap.open(path).close()

    def repeat(call):
        while not done.wait(0.001):
            call()
            m.incr(f"rounds/{call.__name__}")

    calls = [transact, lock, watch, reopen]
    threads = [threading.Thread(target=repeat, args=[call], daemon=True) for call in calls]
    for thread in threads:
        thread.start()
    wait_until(lambda: len(m.keys("rounds/")) == len(calls))

    for _ in range(forks):
        if os.fork() == 0:
            for call in calls:
                call()
            m.incr("children")
            sys.exit()
        join_child()
        say(m["children"])

    done.set()
    for thread in threads:
        thread.join()


def test_children_of_a_busy_parent_make_every_kind_of_call(tmp_path):
    with Program(fork_while_busy, tmp_path, 2) as parent:
        assert [parent.hear() for _ in range(2)] == [1, 2]
        parent.finish()


def test_a_child_forked_in_a_locks_block_neither_holds_nor_releases_the_lock(tmp_path):
    def program(path):
        m = raftmap.open(path)
        with m.lock("job", ttl=LONG_TTL) as lock:
            if os.fork() != 0:
                join_child()
                m.transact(lambda t: t.set("by", "parent"), holding=lock)
                return

            assert not lock.held
            assert not is_free(m, "job")

        # Only the child gets here. It has left the block without `LockLost`, and now exits.
        assert not is_free(m, "job")

    run(program, tmp_path)


def test_a_watch_stays_with_the_parent_and_the_child_can_begin_its_own(tmp_path):
    def program(path):
        m = raftmap.open(path)
        inherited = m.watch()
        m["before"] = 1

        if os.fork() == 0:
            with raises(raftmap.NotDone, "fork"):
                next(inherited)
            inherited.close()

            with m.watch() as own:
                m["child"] = 2
                assert next(own).key == "child"
            sys.exit()
        join_child()

        m["after"] = 3
        assert [next(inherited).key for _ in range(3)] == ["before", "child", "after"]

    run(program, tmp_path)


def test_a_transaction_whose_body_forks_commits_only_in_the_parent(tmp_path):
    def program(path):
        m = raftmap.open(path)
        parent = os.getpid()

        def body(t):
            t["n"] = t.get("n", 0) + 1
            if os.fork() != 0:
                join_child()

        try:
            m.transact(body)
        except RuntimeError:
            assert os.getpid() != parent
            assert "n" not in m
        else:
            assert os.getpid() == parent
            assert m["n"] == 1

    run(program, tmp_path)


def test_a_child_forked_in_an_event_loop_runs_its_own_and_the_parents_wait_goes_on(tmp_path):
    def program(path):
        m = raftmap.open(path)

        def child():
            asyncio.run(m.aio.set("from", "child"))

        async def main():
            async with m.aio.watch() as changes:
                waiting = asyncio.create_task(changes.next())
                await asyncio.sleep(0)

                process = multiprocessing.get_context("fork").Process(target=child)
                process.start()
                assert (await waiting).value == "child"

            process.join()
            assert process.exitcode == 0
            assert await m.aio.incr("n") == 1

        asyncio.run(main())

    run(program, tmp_path)


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_a_pool_counts_exactly_through_a_pickled_handle(tmp_path, method):
    def program(directory, method):
        os.chdir(directory)
        m = raftmap.open("map")

        # The workers must not look for the relative path in their own current directory.
        os.mkdir("elsewhere")
        os.chdir("elsewhere")
        with multiprocessing.get_context(method).Pool(2) as pool:
            sums = pool.map(m.within("pool/").incr, ["n"] * 20)

        assert sorted(sums) == list(range(1, 21))
        assert m["pool/n"] == 20

    run(program, tmp_path, method)


@pytest.mark.parametrize("role", ["host", "guest"])
def test_handles_of_one_real_path_share_a_connection_that_ends_with_the_last(tmp_path, role):
    def program(path, link):
        def descriptors():
            return len(os.listdir("/proc/self/fd"))

        def is_all_closed():
            return descriptors() == before and len(threads_of("self")) == 1

        # Without the collector, a handle must close as soon as nothing refers to it.
        gc.disable()
        before = descriptors()
        first = raftmap.open(path)
        first["n"] = 1
        # A guest takes one more for its view, once it reads.
        with_one = descriptors() + 1

        # The host opens a file now and then, so the count may differ for a moment.
        others = [raftmap.open(spelling, values="str") for spelling in [path, link, f"{path}/../map/"] * 3]
        assert [other["n"] for other in others] == ["1"] * 9
        wait_until(lambda: descriptors() <= with_one)

        last = others.pop()
        first.close()
        others.clear()
        with last.lock("job", ttl=LONG_TTL), last.watch() as changes:
            last["n"] = "2"
            assert next(changes).value == "2"
        last.close()
        del changes
        wait_until(is_all_closed)

        assert raftmap.open(link)["n"] == 2
        wait_until(is_all_closed)

    (tmp_path / "link").symlink_to("map")
    with raftmap.open(tmp_path / "map") if role == "guest" else nullcontext():
        run(program, tmp_path / "map", tmp_path / "link")


def test_a_daemon_that_closes_all_descriptors_uses_the_map_and_keeps_its_own_files(tmp_path):
    def program(path):
        m = raftmap.open(path)

        # A loop has sockets for its calls, which last as long as the loop's object does.
        loop = asyncio.new_event_loop()
        assert loop.run_until_complete(m.aio.incr("n")) == 1
        loop.close()
        highest = max(map(int, os.listdir("/proc/self/fd")))

        if os.fork() == 0:
            # The daemon's own files get the numbers that the parent's map had.
            os.closerange(3, highest + 1)
            files = [os.open(f"{path}-{own}", os.O_RDWR | os.O_CREAT) for own in range(3, highest + 1)]
            inodes = [os.fstat(file).st_ino for file in files]

            assert m.incr("n") == 2
            assert asyncio.run(m.aio.incr("n")) == 3
            m.close()
            assert raftmap.open(path).incr("n") == 4

            gc.collect()
            assert [os.fstat(file).st_ino for file in files] == inodes
            assert not any(os.fstat(file).st_size for file in files)
            os._exit(0)
        join_child()

        assert m.incr("n") == 5

    run(program, tmp_path / "map")


def test_an_idle_child_does_not_keep_others_from_replacing_its_killed_parent(tmp_path):
    def program(path):
        m = raftmap.open(path)
        m.incr("n")

        if os.fork() == 0:
            say("forked")
            pause()
            say(m.incr("n"))
        else:
            os.wait()

    with Program(program, tmp_path) as parent:
        assert parent.hear() == "forked"
        parent.kill()

        with raftmap.open(tmp_path) as m:
            assert m.incr("n") == 2
            assert host_of(tmp_path) == os.getpid()
            parent.proceed()
            assert parent.hear() == 3


def test_guests_count_exactly_while_their_host_is_killed(tmp_path):
    def worker(path):
        m = raftmap.open(path)
        sums = []

        def count():
            while "done" not in m:
                sums.append(m.incr("n"))

        threads = [threading.Thread(target=count) for _ in range(3)]
        for thread in threads:
            thread.start()
        wait_until(lambda: len(sums) >= 10)
        say("counting")

        for thread in threads:
            thread.join()
        say(sums)

    with hosting(tmp_path) as host, raftmap.open(tmp_path) as m, ExitStack() as stack:
        workers = [stack.enter_context(Program(worker, tmp_path)) for _ in range(2)]
        assert [running.hear() for running in workers] == ["counting"] * 2

        host.kill()
        at_takeover = m["n"]
        wait_until(lambda: m["n"] >= at_takeover + 30)
        m["done"] = True

        sums = sorted(total for running in workers for total in running.hear())
        assert sums == list(range(1, m["n"] + 1))
        for running in workers:
            running.finish()


def test_a_host_that_holds_the_gil_serves_its_guests(tmp_path):
    def host(path):
        with raftmap.open(path) as m:
            # A function of a `PyDLL` keeps the GIL, and no thread gets a turn between the two calls.
            libc = ctypes.PyDLL(None)
            sys.setswitchinterval(LONG_TTL)
            libc.write(1, b'"holding"\n', 10)
            assert libc.read(0, ctypes.create_string_buffer(1), 1) == 1
            assert m["n"] == 1

    with Program(host, tmp_path) as program:
        assert program.hear() == "holding"

        with raftmap.open(tmp_path, timeout=PATIENCE) as m:
            with m.lock("job", ttl=LONG_TTL), m.watch() as changes:
                assert m.incr("n") == 1
                assert changes.next(PATIENCE).value == 1
            assert host_of(tmp_path) == program.pid

        program.proceed()
        program.finish()


def test_a_pickled_handle_and_a_forked_child_create_no_map_where_theirs_has_gone(tmp_path):
    def program(path):
        m = raftmap.open(path)
        message = pickle.dumps(m)
        os.rename(path, path + "-moved")
        if os.fork() == 0:
            for handle in m, pickle.loads(message):
                with raises(raftmap.NotDone, "there is no map"):
                    handle.incr("balance")
            os._exit(0)
        join_child()

    run(program, tmp_path / "map")
    assert not (tmp_path / "map").exists()


def test_a_forked_child_starts_no_empty_member_where_its_member_has_gone(tmp_path):
    def program(path, address):
        raftmap.new_secret(path + "-secret")
        m = raftmap.start(path, id=1, members={1: address}, identity=path + "-secret")
        os.rename(path, path + "-moved")
        if os.fork() == 0:
            with raises(raftmap.NotDone, "no longer holds member 1"):
                m.status()
            os._exit(0)
        join_child()

    run(program, tmp_path / "member", f"127.0.0.1:{free_ports(1)[0]}")
    assert not (tmp_path / "member").exists()
