"""The member of `client/worker.rs` in Python: `member.py DIR SECRET ADDRESS…`.

It obeys `lock`, `holds`, `work`, `finish`, `runs`, `ready` and `close`. Its rounds use the same keys and lock.
"""

import sys
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import raftmap

# No test lasts as long as this TTL, so a lock that is lost has not simply expired.
LOCK_TTL = timedelta(days=1)

place: dict[str, Any] = {
    "id": 1,
    "members": dict(enumerate(sys.argv[3:], 1)),
    "identity": sys.argv[2],
    "timeout": 60,
}
counts: "raftmap.Map[int]" = raftmap.start(sys.argv[1], **place)
texts: "raftmap.Map[str]" = raftmap.start(sys.argv[1], **place, values="str")
turn = counts.lock("turn", ttl=LOCK_TTL)


def run_round(key: str, number: int) -> None:
    texts.transact(lambda t: t.set(key, t.get(key, "") + f"{number};"))
    counts.incr("count/added")
    counts.transact(lambda t: t.set("count/transacted", t.get("count/transacted", 0) + 1))
    turn.acquire()
    counts["count/locked"] = counts.get("count/locked", 0) + 1
    turn.release()


def run_rounds(name: str, must_end: threading.Event) -> int:
    rounds = 0
    try:
        while not must_end.wait(0.01):
            run_round(f"rounds/{name}", rounds)
            rounds += 1
    except raftmap.Error:
        # The test would only notice that the rounds have stopped.
        traceback.print_exc()
        raise
    return rounds


def main() -> None:
    must_end = threading.Event()
    kept = []
    print("open", flush=True)

    for order in sys.stdin:
        answer: object
        match order.split():
            case ["lock", name]:
                lock = counts.lock(name, ttl=LOCK_TTL)
                if lock.acquire(blocking=False):
                    kept.append(lock)
                answer = lock.token or "taken"
            case ["holds"]:
                for lock in kept:
                    counts.transact(lambda t: t.delete("absent"), holding=lock)
                answer = sum(lock.held for lock in kept)
            case ["work", name]:
                must_end.clear()
                work = ThreadPoolExecutor().submit(run_rounds, name, must_end)
                answer = "working"
            case ["finish"]:
                must_end.set()
                answer = work.result()
            case ["runs"]:
                answer = str(counts.status().runs_here).lower()
            case ["ready"]:
                counts.wait_ready()
                answer = "ready"
            case ["close"]:
                counts.close()
                texts.close()
                answer = "closed"
            case _:
                raise ValueError(f"unknown order: {order}")
        print(answer, flush=True)
    must_end.set()


main()
