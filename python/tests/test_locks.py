"""Locks among the threads and handles of one process. test_asyncio.py has those among tasks."""

import asyncio
import contextvars
import gc
import itertools
import sys
import time
from contextlib import suppress
from datetime import timedelta

import pytest
from conftest import LONG, PATIENCE, in_thread, in_threads, wait_until
from programs import holders_and_waiters, interrupt_at

import raftmap


def take(m, name, timeout=PATIENCE):
    """Takes and releases a lock, and returns its token."""
    with m.lock(name, ttl=LONG, timeout=timeout) as lock:
        return lock.token


def is_taken(m, name):
    try:
        in_thread(take, m, name, 0)()
    except raftmap.Timeout:
        return True
    return False


def is_free(m, name):
    """Waits until the lock can be taken at once. Its TTL is too long to end meanwhile."""
    wait_until(lambda: not is_taken(m, name))
    return True


def test_a_lock_is_held_for_its_block_and_each_holder_has_a_higher_token(m, either):
    with either.lock("job", ttl=LONG) as lock:
        assert isinstance(lock, raftmap.Lock)
        assert lock.held
        assert is_taken(m, "job") and is_free(m, "job2") and is_free(m, "jo")

    assert not lock.held
    assert take(m, "job") > lock.token


def test_an_exception_in_the_block_passes_and_releases_the_lock(m, either):
    with pytest.raises(LookupError), either.lock("job", ttl=LONG):
        raise LookupError
    assert is_free(m, "job")


def test_a_wait_ends_at_its_timeout_and_gives_up_its_place(m, either):
    with m.lock("job", ttl=LONG):
        began = time.monotonic()
        with pytest.raises(raftmap.Timeout) as raised:
            in_thread(take, either, "job", 0.05)()
        waited = time.monotonic() - began

    assert waited >= 0.05 and raised.value.retryable is True
    # After a stall of a second, the message rightly blames the host instead.
    assert '"job" was not free' in str(raised.value) or waited >= 1
    take(m, "job")


def test_threads_exclude_each_other(m):
    m["n"] = 0

    def work(_):
        for _ in range(3):
            with m.lock("job", ttl=LONG):
                m["n"] += 1

    in_threads(4, work)
    assert m["n"] == 12


def test_the_result_of_lock_serves_any_number_of_blocks_and_threads(m, either):
    locking = either.lock("job", ttl=LONG)
    for _ in range(2):
        with locking:
            assert is_taken(m, "job")

    m["n"], shared = 0, m.lock("job", ttl=LONG)

    def work(_):
        for _ in range(3):
            with shared:
                m["n"] += 1

    in_threads(4, work)
    assert m["n"] == 12 and is_free(m, "job")


def test_acquire_says_whether_it_has_the_lock_and_release_needs_it(m, open_handle):
    lock, other = m.lock("job", ttl=timedelta(hours=1)), open_handle().lock("job", ttl=LONG)
    assert lock.acquire() and lock.held
    assert not lock.acquire(blocking=False)

    def is_refused():
        # A stall of a second raises instead.
        with suppress(raftmap.Timeout):
            assert not in_thread(other.acquire, True, timedelta(milliseconds=10))()
            return True

    wait_until(is_refused)
    m.transact(lambda t: t.set("a", 1), holding=lock)

    first = lock.token
    lock.release()
    with pytest.raises(raftmap.LockLost):
        m.transact(lambda t: t.set("a", 2), holding=lock)
    for unheld in lock, other:
        with pytest.raises(RuntimeError, match="has not been acquired"):
            unheld.release()
    assert lock.acquire() and lock.token > first


async def test_acquire_and_release_are_awaited_in_asyncio(m):
    lock = m.aio.lock("job", ttl=LONG)
    assert await lock.acquire() and not await lock.acquire(blocking=False)
    await lock.release()
    assert not lock.held and is_free(m, "job")


def test_only_the_holder_commits_with_a_lock_that_threads_share(m):
    lock = m.lock("job", ttl=LONG)
    with lock:
        assert not in_thread(lambda: lock.held)()
        with pytest.raises(raftmap.LockLost):
            in_thread(lambda: m.transact(lambda t: t.set("a", 1), holding=lock))()
    assert not m


def test_a_block_that_is_cut_short_releases_its_lock_although_its_variable_lives(m):
    # This is how `with` begins.
    lock = raftmap.Locking.__enter__(m.lock("job", ttl=LONG))
    take(m, "job")
    assert not lock.held


def test_ctrl_c_at_any_step_of_a_with_statement_releases_a_lock_whose_object_and_traceback_live(m):
    locking, kept, earlier_trace = m.lock("job", ttl=LONG), [], sys.gettrace()
    for step in itertools.count():
        sys.settrace(interrupt_at(step, "raftmap._lock"))
        try:
            with locking:
                pass
        except KeyboardInterrupt as interrupt:
            kept.append(interrupt)
        else:
            break
        finally:
            sys.settrace(earlier_trace)
        assert not locking.held, step
        take(m, "job")
    assert len(kept) > 20


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
async def test_ctrl_c_at_any_step_of_async_with_releases_a_lock_whose_object_and_traceback_live(m):
    locking, kept, earlier_trace = m.aio.lock("job", ttl=LONG), [], sys.gettrace()
    for step in itertools.count():
        sys.settrace(interrupt_at(step, "raftmap._lock"))
        try:
            async with locking:
                pass
        except KeyboardInterrupt as interrupt:
            kept.append(interrupt)
        else:
            break
        finally:
            sys.settrace(earlier_trace)
        assert not locking.held, step
    await asyncio.to_thread(take, m, "job")
    assert len(kept) > 20


@pytest.mark.parametrize("call", ["acquire", "__enter__"])
def test_a_lock_is_held_although_its_object_is_dropped(m, open_handle, call):
    holder = open_handle()
    _result = in_thread(lambda: getattr(holder.lock("job", ttl=LONG), call)())()
    gc.collect()
    with pytest.raises(raftmap.Timeout):
        take(m, "job", timeout=0.3)

    holder.close()
    assert is_free(m, "job")


def test_taking_a_lock_twice_in_a_thread_raises_through_any_handle(m, open_handle):
    with m.lock("p/job", ttl=LONG) as lock:
        for handle, name in (m, "p/job"), (m.within("p/"), "job"), (open_handle(), "p/job"):
            with pytest.raises(RuntimeError, match="'p/job', and would wait for itself"):
                take(handle, name, timeout=0)
        assert lock.held


def test_a_block_may_begin_on_one_thread_and_end_on_another(m):
    locking = m.lock("job", ttl=LONG)
    lock = locking.__enter__()
    in_thread(locking.__exit__, None, None, None)()
    assert not lock.held and is_free(m, "job")


def test_a_thread_of_a_pool_may_wait_for_a_lock_that_it_took_for_another_request(m):
    locking = m.lock("job", ttl=LONG)
    contextvars.Context().run(locking.__enter__)

    with pytest.raises(raftmap.Timeout):
        contextvars.Context().run(take, m, "job", 0)
    locking.__exit__(None, None, None)


def test_a_prefix_has_its_own_locks(m, either):
    with either.within("p/").lock("job", ttl=LONG):
        assert is_taken(m, "p/job") and is_free(m, "job")


def test_the_keys_of_locks_are_not_in_the_mapping(m, either, open_handle):
    with either.watch() as changes, either.lock("job", ttl=LONG) as lock:
        assert holders_and_waiters(m) == 1
        assert len(either) == len(open_handle(reads="any")) == 0
        assert not m and "job" not in either
        assert list(either.keys()) == list(either.items()) == either.transact(lambda t: t.items()) == []
        with pytest.raises(KeyError):
            either.popitem()

        either.clear()
        either.transact(lambda t: t.set("job", 1), holding=lock)
        assert changes.next(PATIENCE).key == "job"
        assert is_taken(m, "job")


def test_a_transaction_commits_only_while_its_lock_is_held(m, either):
    with either.lock("job", ttl=LONG) as lock:
        either.within("p/").transact(lambda t: t.set("a", 1), holding=lock)

    # Neither a free lock nor a later holder's counts.
    with pytest.raises(raftmap.LockLost, match="nothing was written"):
        either.transact(lambda t: t.set("b", 1), holding=lock)
    with either.lock("job", ttl=LONG), pytest.raises(raftmap.LockLost):
        either.transact(lambda t: t.set("b", 1), holding=lock)
    assert m == {"p/a": 1}


def test_a_lock_that_ends_during_the_body_keeps_it_from_committing(m, either, open_handle):
    holder = open_handle()

    def body(t):
        t["a"] = t.get("a", 0) + 1
        holder.close()

    with (
        pytest.raises(raftmap.LockLost, match="nothing was written"),
        holder.lock("job", ttl=LONG) as lock,
    ):
        either.transact(body, holding=lock)
    assert not m


def test_holding_refuses_what_is_no_held_lock(m, either):
    for wrong in "job", m.lock("job"):
        with pytest.raises(TypeError, match="holding takes"):
            either.transact(lambda t: t.set("a", 1), holding=wrong)
    assert not m


def test_a_close_releases_only_its_own_locks_and_their_blocks_raise(m, open_handle, face):
    closing = face(open_handle())
    with m.lock("other", ttl=LONG):
        with pytest.raises(raftmap.LockLost, match="'job' was lost"), closing.lock("job", ttl=LONG) as lock:
            closing.close()
        assert not lock.held
        assert is_free(m, "job") and is_taken(m, "other")


def test_a_lost_lock_does_not_hide_the_exception_of_its_block(either):
    with pytest.raises(LookupError), either.lock("job", ttl=LONG):
        either.close()
        raise LookupError


def test_a_close_ends_a_wait_and_gives_up_its_place(m, open_handle):
    closing = open_handle()
    with m.lock("job", ttl=LONG):
        waiter = in_thread(take, closing, "job", None)
        wait_until(lambda: holders_and_waiters(m) == 2)
        closing.close()
        with pytest.raises(raftmap.NotDone):
            waiter()
    take(m, "job")


def test_the_last_close_leaves_no_lock_in_the_files(tmp_path):
    with raftmap.open(tmp_path) as m:
        locking = m.lock("job", ttl=LONG)
        locking.__enter__()

    with raftmap.open(tmp_path) as m:
        assert is_free(m, "job")


def test_a_lock_stays_held_until_the_close_while_many_other_ttls_come_and_go(m, open_handle):
    locking = m.lock("job", ttl=LONG)
    lock = locking.__enter__()
    for more in range(1, 19):
        with m.lock("other", ttl=LONG + more):
            pass
    m.transact(lambda t: t.set("a", 1), holding=lock)

    m.close()
    assert is_free(open_handle(), "job")


def test_a_ttl_below_a_second_or_a_negative_timeout_is_refused(either):
    with pytest.raises(ValueError, match="1s to 86400s"), either.lock("job", ttl=0.5):
        pass
    with pytest.raises(ValueError, match="0 seconds or more"):
        take(either, "job", timeout=-1)
