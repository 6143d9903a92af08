"""The worker of `client/worker.rs` in Python: `worker.py DIR`.

It obeys `lock`, `holds`, `work`, `finish` and `close`. Its rounds use the same keys and the same lock.
"""

import sys
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import raftmap

# No test lasts as long as this TTL, so a lock that is lost has not simply expired.
LOCK_TTL = 86_400
MEMORY = 2 << 20

counts: "raftmap.Map[int]" = raftmap.open(sys.argv[1], memory=MEMORY, timeout=60)
texts: "raftmap.Map[str]" = raftmap.open(sys.argv[1], memory=MEMORY, timeout=60, values="str")


def run_round(key: str, number: int) -> None:
    texts.transact(lambda t: t.set(key, t.get(key, "") + f"{number};"))
    counts.incr("count/added")
    counts.transact(lambda t: t.set("count/transacted", t.get("count/transacted", 0) + 1))
    with counts.lock("turn", ttl=LOCK_TTL):
        counts["count/locked"] = counts.get("count/locked", 0) + 1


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
    locks = ExitStack()
    kept = []
    print("open", flush=True)

    for order in sys.stdin:
        answer: object
        match order.split():
            case ["lock", name]:
                try:
                    kept.append(locks.enter_context(counts.lock(name, ttl=LOCK_TTL, timeout=0)))
                    answer = kept[-1].token
                except raftmap.Timeout:
                    answer = "taken"
            case ["holds"]:
                for lock in kept:
                    counts.transact(lambda t: t.delete("absent"), holding=lock)
                answer = sum(lock.held for lock in kept)
            case ["work", name]:
                work = ThreadPoolExecutor().submit(run_rounds, name, must_end)
                answer = "working"
            case ["finish"]:
                must_end.set()
                answer = work.result()
            case ["close"]:
                locks.close()
                counts.close()
                texts.close()
                answer = "closed"
            case _:
                raise ValueError(f"unknown order: {order}")
        print(answer, flush=True)
    must_end.set()


main()
