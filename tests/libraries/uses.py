"""uses.py NAME PORT…: one use of a Python library against these members. Without arguments, lists the uses."""

import sys
import time
from concurrent.futures import ThreadPoolExecutor

import redis

PORTS = [int(port) for port in sys.argv[2:]]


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
