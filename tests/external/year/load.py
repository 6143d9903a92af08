"""A load balancer whose clients count without a break, and the judge of their sums."""

import threading
import time
from collections import Counter
from contextlib import contextmanager
from itertools import count

from machines import PATIENCE, ConnectionBroke, RequestFailed

CLIENTS = 6


class Load:
    def __init__(self):
        self._changed = threading.Condition()
        self._in_flight = {}
        self._pool = []
        self._requests = count(1)
        self._is_over = False
        self._longest = 0.0
        self.sums = []
        self.failures = {}
        self._of_killed_workers = set()
        self._clients = [threading.Thread(target=self._count, daemon=True) for _ in range(CLIENTS)]
        for client in self._clients:
            client.start()

    def _wait(self, condition, what):
        assert self._changed.wait_for(condition, PATIENCE), f"waited in vain for {what}: {self.failures}"

    def _count(self):
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._pool or self._is_over)
                if self._is_over:
                    return
                request = next(self._requests)
                server = self._in_flight[request] = self._pool[request % len(self._pool)]

            began = time.monotonic()
            try:
                self.sums.append(server.get("count"))
            except RequestFailed as failure:
                with self._changed:
                    self.failures[request] = failure

            with self._changed:
                self._longest = max(self._longest, time.monotonic() - began)
                del self._in_flight[request]
                self._changed.notify_all()

    def add(self, server):
        with self._changed:
            self._pool.append(server)
            self._changed.notify_all()

    def drain(self, server):
        """Sends `server` no further request, and waits for those that it has."""
        with self._changed:
            self._pool.remove(server)
            self._wait(lambda: server not in self._in_flight.values(), "the server's last requests")

    def serve(self, requests):
        """Waits until that many more requests have succeeded."""
        with self._changed:
            goal = len(self.sums) + requests
            self._wait(lambda: len(self.sums) >= goal, f"{requests} requests")

    @contextmanager
    def killing_a_worker_of(self, server):
        """Excuses one request that loses its connection to `server` in this block. A worker takes one at a time."""
        with self._changed:
            earlier = set(self.failures)
        yield
        with self._changed:
            begun = {request for request, at in self._in_flight.items() if at is server}
            self._wait(lambda: not begun & self._in_flight.keys(), "the requests in flight")
            failed = self.failures.keys() - earlier
            broken = [request for request in failed if isinstance(self.failures[request], ConnectionBroke)]
            self._of_killed_workers.update(broken[:1])

    def take_longest(self):
        """Returns the seconds of the slowest request since the last call, including those now in flight."""
        with self._changed:
            begun = set(self._in_flight)
            self._wait(lambda: not begun & self._in_flight.keys(), "the requests in flight")
            longest, self._longest = self._longest, 0.0
            return longest

    def stop(self):
        with self._changed:
            self._is_over = True
            self._changed.notify_all()
        for client in self._clients:
            client.join()

    def judge(self, total):
        """Fails unless only the requests of killed workers have failed, and each other one has counted once."""
        unexplained = [self.failures[request] for request in self.failures.keys() - self._of_killed_workers]
        assert not unexplained, f"{len(unexplained)} requests have failed, such as: {unexplained[0]}"

        twice = [value for value, times in Counter(self.sums).items() if times > 1]
        assert not twice, f"these sums came twice: {twice}"
        assert max(self.sums) <= total, f"the counter is {total}, but {max(self.sums)} was acknowledged"
        assert total - len(self.sums) <= len(self.failures), f"{len(self.sums)} sums cannot explain {total}"
