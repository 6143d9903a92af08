"""Work queues in both faces, and the pops that a caller leaves."""

import asyncio
import os
import pickle
import signal
import warnings
from contextlib import suppress

import pytest
from conftest import LONG, PATIENCE, in_thread, wait_until
from programs import Program, ctrl_c_in, join_child, raises, say

import raftmap


@pytest.fixture
def name(request):
    """The name of an empty queue. Clearing a map does not reach its queues."""
    return request.node.name


def test_a_block_finishes_its_job_or_retries_it_until_it_is_set_aside(m, either, name):
    queue = either.queue(name, ttl=LONG, attempts=2)
    queue.push("bad")
    queue.push("later", delay=LONG)
    assert len(m) == 0

    for attempt in 1, 2:
        with pytest.raises(LookupError), queue.take() as job:
            assert (job.value, job.attempts, job.held) == ("bad", attempt, True)
            raise LookupError("no such user \udc80")
    queue.push({"good": 1})
    with queue.take(timeout=0) as job:
        assert job.value == {"good": 1}
        assert queue.counts() == raftmap.Counts(waiting=1, running=1, failed=1)
    assert not job.held
    with pytest.raises(raftmap.Empty, match="timeout=0"):
        queue.take(timeout=0).__enter__()

    [failed] = m.queue(name).failed()
    assert (failed.value, failed.attempts, failed.reason) == ("bad", 2, "LookupError: no such user \\udc80")
    assert failed.failed_at.tzinfo is not None
    assert failed.push_again() and not failed.discard()
    assert queue.counts() == (2, 0, 0)


def test_a_transaction_finishes_a_job_once_and_pushes_the_next(m, name):
    first, second = m.queue(name, ttl=LONG), m.within("other/").queue(name)
    first.push(20)

    def finish(t):
        t["sum"] = t.get("sum", 0) + job.value
        t.push(second, job.value + 1)
        t.done(job)

    with first.take() as job:
        with pytest.raises(ZeroDivisionError):
            m.transact(lambda t: (finish(t), 1 / 0))
        m.transact(finish)
        with pytest.raises(raftmap.JobLost):
            m.transact(finish)

    assert dict(m) == {"sum": 20}
    assert (first.counts(), second.counts()) == ((0, 0, 0), (1, 0, 0))


def test_a_block_that_ends_its_job_itself_is_not_overruled(m, name):
    queue = m.queue(name, ttl=LONG)
    queue.push(1)
    with queue.take() as job:
        job.retry(0)
    with pytest.raises(LookupError), queue.take(timeout=0) as job:
        job.done()
        raise LookupError
    queue.push(2)
    with queue.take() as job, pytest.raises(ValueError):
        job.retry(-1)
    assert queue.counts() == (0, 0, 0)


def test_the_end_of_a_block_raises_that_its_job_is_lost_unless_a_transaction_has(tmp_path):
    def worker(path):
        m = raftmap.open(path)
        with m.queue("jobs", ttl=1).take() as job, raises(raftmap.JobLost):
            with raises(raftmap.JobLost), m.queue("jobs", ttl=1).take():
                say("holds")
                os.kill(os.getpid(), signal.SIGSTOP)
            m.transact(lambda t: t.done(job))

    with raftmap.open(tmp_path) as m, Program(worker, tmp_path) as running:
        queue = m.queue("jobs")
        m.transact(lambda t: [t.push(queue, number) for number in range(2)])
        running.hear()
        jobs = [queue.take(PATIENCE) for _ in range(2)]
        os.kill(running.pid, signal.SIGCONT)
        running.finish()
        assert all(job.held for job in jobs)


def test_a_job_that_cannot_be_decoded_waits_for_another_worker(open_handle, name):
    raw = open_handle(values="bytes").queue(name, attempts=1)
    raw.push(b"no JSON")
    queue = open_handle().queue(name, attempts=1)
    queue.push(1)
    with pytest.raises(raftmap.BadValue):
        queue.take()

    jobs = {job.value: job for job in (raw.take(PATIENCE), raw.take(PATIENCE))}
    assert jobs[b"no JSON"].attempts == 1
    jobs[b"no JSON"].fail(ValueError("unreadable"))
    jobs[b"1"].done()
    assert "no JSON" in repr(queue.failed()) and "ValueError: unreadable" in repr(queue.failed())


def test_a_job_that_is_set_aside_is_logged(m, name, caplog):
    m.queue(name).push(1)
    m.queue(name).take().fail("no such user")
    wait_until(lambda: name in caplog.text and "no such user" in caplog.text)


async def test_an_orderly_stop_uses_no_attempt(m, name):
    queue = m.queue(name, ttl=LONG)
    queue.push(1)
    queue.take().release()
    await (await m.aio.queue(name).take()).release()
    for stop in KeyboardInterrupt, SystemExit:
        with suppress(stop), queue.take(PATIENCE):
            raise stop
    with suppress(asyncio.CancelledError):
        async with m.aio.queue(name).take(PATIENCE):
            raise asyncio.CancelledError
    with queue.take(PATIENCE) as job:
        assert job.attempts == 1


async def test_done_and_take_returns_the_next_job_or_none(m, name):
    for number in range(3):
        m.queue(name).push(number)
    with m.queue(name).take() as first:
        second = first.done_and_take()
    second.release()
    third = await (await m.aio.queue(name).take()).done_and_take()
    assert (second.value, third.value, await third.done_and_take()) == (1, 2, None)
    assert m.queue(name).counts() == (0, 0, 0)


def test_mistakes_are_refused_and_change_nothing(m, open_handle, name):
    queue = m.queue(name)
    mistakes = [
        (TypeError, lambda: m.queue(7)),
        (TypeError, lambda: queue.push(object())),
        (TypeError, lambda: m.transact(lambda t: t.push(name, 1))),
        (TypeError, lambda: m.transact(lambda t: t.done(queue))),
        (ValueError, lambda: m.queue(name, attempts=0)),
        (ValueError, lambda: queue.push(1, delay=-1)),
        (ValueError, lambda: queue.take(timeout=-1)),
        (ValueError, lambda: m.queue(name, ttl=0.01).take()),
        (raftmap.ReadOnly, lambda: open_handle(read_only=True).queue(name).push(1)),
        (raftmap.ReadOnly, lambda: open_handle(read_only=True).queue(name).take()),
    ]
    for error, mistake in mistakes:
        with pytest.raises(error):
            mistake()
    assert pickle.loads(pickle.dumps(queue)).counts() == (0, 0, 0)


def test_closing_a_handle_ends_its_take_and_gives_back_its_jobs(m, open_handle, name):
    handle = open_handle()
    queue = handle.queue(name, ttl=LONG)
    queue.push(1)
    job, taking = queue.take(), in_thread(handle.queue(f"{name}2").take)
    handle.close()
    with pytest.raises(raftmap.Error):
        taking()
    with m.queue(name).take(PATIENCE) as again:
        assert not job.held and again.attempts == 1


async def test_a_block_whose_map_is_closed_raises_because_its_job_runs_again(m, open_handle, name):
    m.queue(name).push(1)
    with pytest.raises(raftmap.Error, match="closed"), (handle := open_handle()).queue(name).take():
        handle.close()
    with pytest.raises(raftmap.Error, match="closed"):
        async with (handle := open_handle()).aio.queue(name).take(PATIENCE):
            handle.close()
    with m.queue(name).take(PATIENCE) as job:
        assert job.value == 1


def test_a_job_that_has_ended_begins_no_block(m, name):
    m.queue(name).push(1)
    job = m.queue(name).take()
    job.done()
    with pytest.raises(raftmap.JobLost), job:
        pytest.fail("the job runs twice")


def test_a_job_that_is_dropped_unfinished_warns_and_comes_back(m, name):
    queue = m.queue(name, ttl=LONG)
    queue.push(1)
    with pytest.warns(RuntimeWarning, match="dropped unfinished"):
        assert queue.take().value == 1

    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        queue.take(PATIENCE).retry()
        job = queue.take(PATIENCE)
        m.transact(lambda t, job=job: t.done(job))
        del job
    assert not warned


async def cancelled_after(steps, awaitable):
    """Cancels `awaitable` after so many steps of the loop. Returns a list with its result, if it has one."""
    task = asyncio.ensure_future(awaitable)
    for _ in range(steps):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    return [] if task.cancelled() else [task.result()]


async def test_a_take_that_is_cancelled_at_any_step_loses_no_job(m, name):
    queue = m.aio.queue(name, ttl=LONG, attempts=1)
    for steps in range(60):
        await queue.push(steps)
        jobs = await cancelled_after(steps**2 // 8, queue.take()) or [await queue.take(PATIENCE)]
        async with jobs[0] as job:
            assert job.value == steps
    assert await queue.counts() == (0, 0, 0)


@pytest.mark.parametrize("pop", [lambda m: m.pop("key"), lambda m: m.popitem()], ids=["pop", "popitem"])
async def test_a_pop_that_is_cancelled_at_any_step_returns_its_pair_or_leaves_it(open_handle, pop):
    m, cancelled = open_handle(), 0
    for steps in range(150):
        m.set("key", steps, ttl=LONG)
        handle = open_handle()
        if await cancelled_after(steps * 3, pop(handle.aio)):
            assert "key" not in m
            continue

        cancelled += 1
        handle.close()
        assert m["key"] == steps and m.ttl("key")
    assert cancelled


@pytest.fixture
def at_commit(monkeypatch):
    """A function that has `action` called on the event loop once a pop waits for its commit."""

    def arrange(action, is_answered=True):
        async def finish(call):
            action()
            await asyncio.sleep(0 if is_answered else LONG)
            return await real_finish(call)

        real_finish = raftmap._wait.finish
        monkeypatch.setattr("raftmap._wait.finish", finish)

    return arrange


@pytest.mark.parametrize("pop", [lambda m: m.pop("key"), lambda m: m.transact(lambda t: t.pop("key"))])
async def test_a_pop_that_is_cancelled_in_its_commit_returns_and_is_never_undone(m, at_commit, pop):
    async def redeem():
        popped.append(await pop(m.aio))
        await asyncio.sleep(LONG)

    m["key"], popped = 1, []
    task = asyncio.ensure_future(redeem())
    at_commit(task.cancel)
    with m.watch() as changes:
        await asyncio.wait([task])
        m["last"] = 2
        assert [next(changes).key for _ in range(2)] == ["key", "last"]
    assert task.cancelled() and popped == [1] and m == {"last": 2}


@pytest.mark.skipif(not hasattr(asyncio, "timeout"), reason="needs Python 3.11")
async def test_a_timeout_during_the_commit_of_a_pop_cancels_nothing_after_its_block(m, at_commit):
    m["key"] = 1
    async with asyncio.timeout(None) as timeout:
        at_commit(lambda: timeout.reschedule(0))
        assert await m.aio.pop("key") == 1
    await asyncio.sleep(0.01)
    assert timeout.expired()


async def test_a_cancelled_pop_whose_commit_gets_no_answer_says_so(m, at_commit, monkeypatch):
    monkeypatch.setattr("raftmap._wait._CANCEL_DELAY_MAX", 0.01)
    m["key"] = 1
    task = asyncio.ensure_future(m.aio.pop("key"))
    at_commit(task.cancel, is_answered=False)
    with pytest.raises(raftmap.UnknownOutcome):
        await task


def test_the_job_of_a_killed_worker_comes_back_and_its_forked_child_holds_none(tmp_path):
    def worker(path):
        queue = raftmap.open(path).queue("jobs", ttl=1)
        with ctrl_c_in("take"):
            queue.take()
        queue.push("job")
        with queue.take() as job:
            if os.fork() == 0:
                assert not job.held
                with raises(raftmap.Error, "forked"), job:
                    say("the child runs the job too")
                queue.push("child")
                return os._exit(0)
            join_child()
            say(job.attempts)
            os.kill(os.getpid(), signal.SIGKILL)

    with raftmap.open(tmp_path) as m, Program(worker, tmp_path) as running:
        assert running.hear() == 1
        jobs = [m.queue("jobs").take(PATIENCE) for _ in range(2)]
        assert {job.value: job.attempts for job in jobs} == {"job": 2, "child": 1}


def test_an_exception_uses_an_attempt_even_if_the_worker_is_unsure_of_its_hold(m, name, monkeypatch):
    queue = m.queue(name, ttl=LONG, attempts=1)
    queue.push(1)
    monkeypatch.setattr(raftmap.Job, "held", False)
    with suppress(ValueError), queue.take():
        raise ValueError("no route")
    wait_until(queue.failed)
    assert queue.failed()[0].reason == "ValueError: no route"
