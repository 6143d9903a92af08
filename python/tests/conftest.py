"""What the tests inside one process share: an empty map, both of its faces, threads and a small cluster.

Creating a map takes longer than most tests do. So each file has one map, which is emptied for each test. A test
may be an `async def`, and then runs in an event loop of its own.
"""

import asyncio
import inspect
import socket
import threading
import time
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager

import pytest

import raftmap

# The seconds after which a wait has failed. A busy machine may stall a process for some of them.
PATIENCE = 60
# A TTL that no test outlasts.
LONG = 3600
MIB = 1 << 20


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    test = pyfuncitem.obj
    if not inspect.iscoroutinefunction(test):
        return None

    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(test).parameters}
    asyncio.run(asyncio.wait_for(test(**arguments), 2 * PATIENCE))
    return True


@pytest.fixture(scope="module")
def map_of_file(tmp_path_factory):
    """The path of the map that one file's tests use, and a handle that keeps it open."""
    path = tmp_path_factory.mktemp("map")
    with raftmap.open(path) as handle:
        yield path, handle


@pytest.fixture
def open_handle(map_of_file):
    """A function that returns another handle of an empty map, with the given options."""
    path, handle = map_of_file
    if handle:
        handle.clear()
    with ExitStack() as handles:
        yield lambda **options: handles.enter_context(raftmap.open(path, **options))


@pytest.fixture
def m(open_handle):
    """An empty map with the default options."""
    return open_handle()


@pytest.fixture(params=["blocking", "asyncio"])
def face(request):
    """A function that returns a map as it is, and in the test's second run as an `Awaited`."""
    if request.param == "blocking":
        yield lambda handle: handle
        return

    loop = asyncio.new_event_loop()
    yield lambda handle: Awaited(handle.aio, loop)
    loop.run_until_complete(loop.shutdown_default_executor())
    loop.close()


@pytest.fixture
def either(m, face):
    """The map `m`, once through each face."""
    return face(m)


class Awaited:
    """Gives an object of the asyncio face the form of its blocking twin, so that one test serves both."""

    def __init__(self, inner, loop):
        self._inner = inner
        self._loop = loop

    def _run(self, awaitable):
        return self._loop.run_until_complete(asyncio.wait_for(awaitable, 2 * PATIENCE))

    def __getattr__(self, name):
        def call(*args, **kwargs):
            result = getattr(self._inner, name)(*args, **kwargs)
            if inspect.iscoroutine(result):
                return self._run(result)
            return None if result is None else Awaited(result, self._loop)

        return call

    def __contains__(self, key):
        return self.contains(key)

    def __len__(self):
        # `list` asks an iterator for its length too, and does without one after a `TypeError`.
        if not isinstance(self._inner, raftmap.AsyncMap):
            raise TypeError("only a map has a length")
        return self.count()

    def __iter__(self):
        async def collect():
            return [item async for item in self._inner]

        return iter(self._run(collect()))

    def __enter__(self):
        entered = self._run(self._inner.__aenter__())
        return self if entered is self._inner else entered

    def __exit__(self, *raised):
        return self._run(self._inner.__aexit__(*raised))


def wait_until(condition):
    end = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < end, "the condition did not come true"
        time.sleep(0.005)


def in_thread(function, *args):
    """Starts `function` on a thread, and returns a function that waits for its result or raises its exception."""
    future = Future()

    def run():
        try:
            future.set_result(function(*args))
        except BaseException as error:  # noqa: BLE001 - The test's own thread raises it.
            future.set_exception(error)

    # A thread that hangs fails its test, and must not hold up the exit too.
    threading.Thread(target=run, daemon=True).start()
    return lambda: future.result(PATIENCE)


def in_threads(count, function):
    """Calls `function(0)`, `function(1)` and so on at the same time, and returns their results."""
    barrier = threading.Barrier(count)

    def run(number):
        barrier.wait(PATIENCE)
        return function(number)

    return [result() for result in [in_thread(run, number) for number in range(count)]]


def free_ports(count):
    """Returns different UDP ports that nothing listens on."""
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in range(count)]
        for one in sockets:
            one.bind(("127.0.0.1", 0))
        return [one.getsockname()[1] for one in sockets]


@contextmanager
def started_members(directory, count, **options):
    """Runs the members of a cluster that awaits `init`. Yields their addresses, their secret and their handles."""
    members = {id: f"127.0.0.1:{port}" for id, port in enumerate(free_ports(count), 1)}
    secret = directory / "secret"
    raftmap.new_secret(secret)

    with ExitStack() as stack:
        running = [
            stack.enter_context(
                raftmap.start(directory / str(id), id=id, members=members, identity=secret, **options)
            )
            for id in members
        ]
        yield members, secret, running
