"""What only asyncio has: tasks, cancellation, event loops and `async def` bodies.

The other files run most of their tests through the asyncio face too.
"""

import asyncio
import functools
import gc
import inspect
import weakref
from contextlib import suppress

import pytest
from conftest import LONG, PATIENCE, in_threads
from programs import holders_and_waiters

import raftmap


async def take(m, timeout=PATIENCE):
    async with m.aio.lock("job", ttl=LONG, timeout=timeout):
        pass


async def cancel(task):
    assert task.cancel(), "the task has ended before its cancellation"
    with pytest.raises(asyncio.CancelledError):
        await task


def test_an_async_map_has_each_call_of_a_map_with_the_same_parameters():
    def parameters_after_self(call):
        return list(inspect.signature(call).parameters.values())[1:]

    def calls(kind):
        return {
            name: [(one.name, one.kind, one.default) for one in parameters_after_self(call)]
            for name, call in inspect.getmembers(kind, inspect.isroutine)
            if not name.startswith("_")
        }

    awaited = calls(raftmap.AsyncMap)
    del awaited["contains"], awaited["count"]
    assert awaited == calls(raftmap.Map)


async def test_count_takes_a_prefix(m):
    await m.aio.update({"a/1": 1, "a/2": 2, "b": 3})
    assert (await m.aio.count(), await m.aio.count("a/"), await m.aio.within("b").count()) == (3, 2, 1)


async def test_many_tasks_get_each_sum_once(m):
    assert sorted(await asyncio.gather(*(m.aio.incr("n") for _ in range(300)))) == list(range(1, 301))


def test_the_loops_of_several_threads_share_a_map(m):
    async def work():
        return await asyncio.gather(*(m.aio.incr("n") for _ in range(10)))

    sums = in_threads(4, lambda _: asyncio.run(work()))
    assert sorted(one for of_loop in sums for one in of_loop) == list(range(1, 41))


def test_a_loop_that_has_ended_is_freed(m):
    async def work():
        await m.aio.set("a", 1)
        return weakref.ref(asyncio.get_running_loop())

    loop = asyncio.run(work())
    gc.collect()
    assert loop() is None


async def test_a_loop_of_reads_lets_other_tasks_run(m):
    other = asyncio.create_task(asyncio.sleep(0))
    for _ in range(1000):
        await m.aio.get("a")
    assert other.done()


async def test_cancelled_writes_are_applied_at_most_once_and_block_no_other(m):
    tasks = [asyncio.create_task(m.aio.incr(str(number))) for number in range(50)]
    await asyncio.sleep(0)
    assert sum(task.cancel() for task in tasks) > 0
    await asyncio.wait(tasks)

    assert {await m.aio.incr(str(number)) for number in range(0, 50, 5)} <= {1, 2}


async def test_an_async_body_reads_and_writes_within_its_prefix(m):
    m.update({"a": 0, "p/a": 1, "p/b/1": 2})

    async def body(result, t):
        assert isinstance(t, raftmap.AsyncTransaction)
        assert await asyncio.gather(t.get("a"), t.get("z"), t.get("z", 5)) == [1, None, 5]

        t.delete("a")
        t["b/2"] = 3
        t.set("c", 4, ttl=LONG)
        assert await t.items() == [("b/1", 2), ("b/2", 3), ("c", 4)]
        assert await t.items("b/", limit=1) == [("b/1", 2)]
        return result

    assert await m.aio.within("p/").transact(functools.partial(body, "result")) == "result"
    assert m == {"a": 0, "p/b/1": 2, "p/b/2": 3, "p/c": 4} and m.ttl("p/c") is not None


async def test_async_bodies_that_conflict_run_again(m):
    runs, all_have_read = [], asyncio.Event()

    async def add(t):
        runs.append(count := await t.get("n", 0))
        if len(runs) == 4:
            all_have_read.set()
        await all_have_read.wait()
        t["n"] = count + 1
        return count

    assert sorted(await asyncio.gather(*(m.aio.transact(add) for _ in range(4)))) == [0, 1, 2, 3]
    assert m["n"] == 4 and len(runs) > 4


async def test_an_async_body_may_not_write_through_the_map_but_other_tasks_may(m):
    has_begun = asyncio.Event()

    async def write_meanwhile():
        await has_begun.wait()
        await m.aio.set("other", 1)

    async def body(t):
        t["a"] = 1
        has_begun.set()
        await other
        await m.aio.set("b", 1)

    other = asyncio.create_task(write_meanwhile())
    with pytest.raises(RuntimeError, match="must read and write through the transaction"):
        await m.aio.transact(body)
    assert m == {"other": 1}


async def test_a_task_that_a_body_has_started_may_write_after_the_commit(m):
    has_committed = asyncio.Event()

    async def later():
        await has_committed.wait()
        await m.aio.set("a", 1)

    async def body(_):
        return asyncio.create_task(later())

    task = await m.aio.transact(body)
    has_committed.set()
    await task
    assert m == {"a": 1}


async def test_a_cancelled_body_writes_nothing_and_its_transaction_ends(m):
    given = asyncio.Queue()

    async def body(t):
        t["a"] = await t.get("a", 1)
        given.put_nowait(t)
        await asyncio.Event().wait()

    task = asyncio.create_task(m.aio.transact(body))
    t = await given.get()
    await cancel(task)

    with pytest.raises(RuntimeError, match="this transaction has ended"):
        t["b"] = 1
    assert await m.aio.incr("a", 5) == 5 and m == {"a": 5}


async def test_a_plain_body_that_raises_stop_iteration_ends_its_call(m):
    # A future refuses this exception, and then never ends. The loop's handler hears of that at once.
    task = asyncio.create_task(m.aio.transact(lambda t: next(iter(t.items()))))
    asyncio.get_running_loop().set_exception_handler(lambda *_: task.cancel())

    await asyncio.wait([task])
    assert not task.cancelled(), "the call would have waited for ever"
    assert isinstance(task.exception(), RuntimeError)


async def test_tasks_exclude_each_other(m):
    async def add():
        async with m.aio.lock("job", ttl=LONG):
            await m.aio.set("n", await m.aio.get("n", 0) + 1)

    await asyncio.gather(*(add() for _ in range(6)))
    assert m["n"] == 6


async def test_a_task_cannot_wait_for_its_own_lock_but_a_task_that_it_starts_can(m):
    async with m.aio.lock("job", ttl=LONG):
        with pytest.raises(RuntimeError, match="would wait for itself"):
            await take(m, timeout=0)
        with pytest.raises(raftmap.Timeout):
            await asyncio.create_task(take(m, timeout=0))


@pytest.mark.parametrize("started", ["before the block", "in the block"])
async def test_a_task_cannot_block_the_loop_for_the_lock_of_another_task(m, started):
    is_held = asyncio.Event()

    async def block_the_loop():
        await is_held.wait()
        # Without the timeout, neither task would ever go on, and the lock would be renewed for ever.
        with m.lock("job", ttl=LONG, timeout=0):
            pass

    task = asyncio.create_task(block_the_loop()) if started == "before the block" else None
    async with m.aio.lock("job", ttl=LONG):
        is_held.set()
        with pytest.raises(RuntimeError, match="would wait for itself"):
            await (task or asyncio.create_task(block_the_loop()))


def test_a_task_cannot_wait_for_a_lock_that_is_held_around_its_loop(m):
    with m.lock("job", ttl=LONG), pytest.raises(RuntimeError, match="would wait for itself"):
        asyncio.run(take(m, timeout=0))


async def test_a_cancelled_waiter_gives_up_its_place(m):
    async with m.aio.lock("job", ttl=LONG):
        waiter = asyncio.create_task(take(m, timeout=None))
        while holders_and_waiters(m) < 2:
            await asyncio.sleep(0.005)
        await cancel(waiter)
    await take(m)


async def test_a_cancelled_holder_releases_its_lock(m):
    is_held = asyncio.Event()

    async def hold():
        async with m.aio.lock("job", ttl=LONG):
            is_held.set()
            await asyncio.Event().wait()

    holder = asyncio.create_task(hold())
    await is_held.wait()
    await cancel(holder)
    await take(m)


async def test_a_cancellation_at_any_step_leaves_the_lock_free(m):
    cancelled = 0
    for milliseconds in range(8):
        task = asyncio.create_task(take(m))
        await asyncio.sleep(milliseconds / 1000)
        cancelled += task.cancel()
        with suppress(asyncio.CancelledError):
            await task
        await take(m)
    assert cancelled > 0


async def test_a_cancelled_wait_for_a_change_loses_none(m):
    async with m.aio.watch() as changes:
        waiting = asyncio.create_task(changes.next())
        await asyncio.sleep(0)
        # This write blocks the loop, so its change comes before the task can take it.
        m["a"] = 1
        await cancel(waiting)
        assert (await anext(changes)).key == "a"


async def test_a_watch_that_is_used_before_its_block_raises(m):
    changes = m.aio.watch()
    for use in changes.next(0), anext(changes):
        with pytest.raises(RuntimeError, match="async with"):
            await use

    async with changes:
        m["after"] = 1
        assert (await changes.next(PATIENCE)).key == "after"


@pytest.mark.parametrize("closed", ["watch", "map"])
async def test_a_close_ends_the_loop_of_another_task(m, closed):
    has_begun = asyncio.Event()

    async def read():
        return [has_begun.set() async for _ in changes]

    async with m.aio.watch() as changes:
        reader = asyncio.create_task(read())
        await m.aio.set("a", 1)
        await has_begun.wait()

        if closed == "watch":
            changes.close()
        else:
            await m.aio.close()
        assert len(await reader) == 1
