"""uses.py NAME PORT…: one use of a Python library against these members. Without arguments, lists the uses."""

import contextlib
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import redis

PORTS = [int(port) for port in sys.argv[2:]]
CLIENTS, CALLS_EACH = 48, 10
CALLS = CLIENTS * CALLS_EACH


def url(member=0, database=0):
    return f"redis://127.0.0.1:{PORTS[member]}/{database}"


def django_cache(backend, location):
    from django.conf import settings
    from django.core.cache import cache

    settings.configure(CACHES={"default": {"BACKEND": backend, "LOCATION": location}})
    return cache


def django_deletes_thousands():
    cache = django_cache("django.core.cache.backends.redis.RedisCache", url())
    keys = [f"page{n}" for n in range(3_000)]
    for first in range(0, len(keys), 500):
        cache.set_many(dict.fromkeys(keys[first : first + 500], "text"))
    assert cache.get(keys[-1]) == "text"
    cache.delete_many(keys)
    assert redis.from_url(url()).dbsize() == 0


def django_redis_counts():
    cache = django_cache("django_redis.cache.RedisCache", url(database=1))
    cache.set("visits", 0, timeout=None)
    with ThreadPoolExecutor(8) as threads:
        sums = sorted(threads.map(lambda _: cache.incr("visits"), range(800)))
    assert sums == list(range(1, 801)), cache.get("visits")
    assert redis.from_url(url()).dbsize() == 0
    print(cache.get("visits"), "of 800")


def redis_py_locks():
    here, there = (redis.from_url(url(member)).lock("report", timeout=60) for member in (0, 1))
    assert here.acquire() and not there.acquire(blocking=False)
    assert here.extend(10) and here.reacquire()
    here.release()
    assert there.acquire(blocking=False)


def flask_limits():
    from flask import Flask
    from flask_limiter import Limiter

    app = Flask(__name__)
    limiter = Limiter(lambda: "visitor", app=app, storage_uri=url())
    app.get("/")(limiter.limit("3 per hour")(lambda: "welcome"))
    assert [app.test_client().get("/").status_code for _ in range(4)] == [200, 200, 200, 429]


def celery_delivers_results():
    """The result is stored at one member while a client already waits for it at another."""
    from celery import Celery

    worker, caller = (Celery(broker="memory://", backend=url(member)) for member in (0, 1))

    def finish():
        time.sleep(2)
        worker.backend.mark_as_done("task", 42)

    with ThreadPoolExecutor() as threads:
        finished = threads.submit(finish)
        assert caller.AsyncResult("task").get(timeout=20) == 42
        finished.result()


def contend(call, stored):
    """All clients make `call(member)` at once, again and again. Returns the results in ascending order."""
    errors, results, begin = [], [], threading.Barrier(CLIENTS)
    read_response = redis.Connection.read_response

    def recording(*args, **options):
        """Libraries hide errors: django-redis falls back to GET and SET. Only NOSCRIPT is routine."""
        try:
            return read_response(*args, **options)
        except redis.RedisError as error:
            if not isinstance(error, redis.exceptions.NoScriptError) and "unknown subcommand" not in str(
                error
            ):
                errors.append(error)
            raise

    def client(number):
        begin.wait()
        for _ in range(CALLS_EACH):
            with contextlib.suppress(redis.ResponseError):
                results.append(call(number % len(PORTS)))

    redis.Connection.read_response = recording
    begun = time.monotonic()
    with ThreadPoolExecutor(CLIENTS) as threads:
        list(threads.map(client, range(CLIENTS)))
    seconds, count = time.monotonic() - begun, int(stored())
    figures = f"{count} of {CALLS} counted in {seconds:.1f} s, {len(results)} returned, {len(errors)} errors"
    assert (count, len(results), errors) == (CALLS, CALLS, []), f"{figures}: {errors[:1]}"
    print(figures)
    return sorted(results)


def contend_with_django_redis():
    from django_redis.cache import RedisCache

    django_cache("django_redis.cache.RedisCache", url()).set("visits", 0, timeout=None)
    caches = [RedisCache(url(member), {}) for member in range(len(PORTS))]
    sums = contend(lambda member: caches[member].incr("visits"), lambda: caches[0].get("visits"))
    assert sums == list(range(1, CALLS + 1))


def contend_with_flask_limiter():
    from flask import Flask
    from flask_limiter import Limiter

    apps, limiters, allowed = [], [], CALLS // 2
    for member in range(len(PORTS)):
        apps.append(Flask(__name__))
        apps[-1].testing = True
        limiters.append(Limiter(lambda: "visitor", app=apps[-1], storage_uri=url(member)))
        apps[-1].get("/")(limiters[-1].limit(f"{allowed} per day")(lambda: "welcome"))
    direct = redis.from_url(url())
    codes = contend(
        lambda member: apps[member].test_client().get("/").status_code, lambda: direct.get(*direct.keys())
    )
    assert codes == [200] * allowed + [429] * (CALLS - allowed)


def contend_with_multi():
    clients = [redis.from_url(url(member)) for member in range(len(PORTS))]
    replies = contend(
        lambda member: clients[member].pipeline().incr("hits").expire("hits", 600).execute(),
        lambda: clients[0].get("hits"),
    )
    assert replies == [[count, True] for count in range(1, CALLS + 1)]


def count_with_redis_py():
    master = redis.Sentinel([("127.0.0.1", port) for port in PORTS]).master_for("raftmap")
    while True:
        try:
            value = master.incr("counter")
            _, port = master.execute_command("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "raftmap")
            print("counted", int(port), value, flush=True)
        except (redis.RedisError, TypeError) as error:
            print(repr(error), flush=True)
        time.sleep(0.01)


USES = [django_deletes_thousands, django_redis_counts, redis_py_locks, flask_limits, celery_delivers_results]

if len(sys.argv) > 1:
    globals()[sys.argv[1]]()
else:
    print(*(use.__name__ for use in USES))
