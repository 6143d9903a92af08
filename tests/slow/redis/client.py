"""redis-py against the port that is named."""
import sys

import redis

for options in [{}] + [{"protocol": 2}, {"protocol": 3}] * (redis.VERSION[0] >= 5):
    r = redis.Redis("127.0.0.1", int(sys.argv[1]), socket_timeout=60, **options)
    assert r.flushdb() and r.info()["redis_version"]  # redis-py#1381
    assert r.set("a", b"\0\xff", ex=9000) and r.mget("a", "b") == [b"\0\xff", None] and 8000 < r.ttl("a") <= 9000
    assert r.mset({f"k{n}": n for n in range(50)}) and len(set(r.scan_iter("k*"))) == 50
    assert r.pipeline().incr("n").expire("n", 6000).get("n").execute() == [1, True, b"1"]
    with r.pipeline() as watched:
        watched.watch("n")
        r.incr("n")
        watched.multi()
        try:
            sys.exit(f"done over a changed key: {watched.incr('n').execute()}")
        except redis.WatchError:
            assert r.get("n") == b"2"

    events = r.pubsub()
    events.psubscribe("__keyevent@0__:*")
    assert events.get_message(timeout=60)["type"] == "psubscribe"
    assert r.delete("a") and events.get_message(timeout=60)["channel"].endswith(b":del")

    # `Lock` is extended and released by scripts.
    with r.lock("job", timeout=6000) as lock:
        assert not r.lock("job").acquire(blocking=False) and lock.extend(6000) and r.ttl("job") > 10_000
    assert not r.exists("job")
