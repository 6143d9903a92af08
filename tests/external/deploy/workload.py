"""A client that remembers its acknowledged writes, and looks for them on every member."""

import contextlib
import json
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from sandbox import Failed, output, require, wait_until

WRITES_MAX = 1000


class Workload:
    def __init__(
        self, raftmap: Callable[..., subprocess.CompletedProcess[str]], members: Sequence[str]
    ) -> None:
        """`raftmap` runs the command with the given arguments, as an operator of the cluster."""
        self.raftmap = raftmap
        self.members = members
        self.acknowledged: list[str] = []

    def write(self) -> None:
        key = f"written/{len(self.acknowledged)}"
        output(self.raftmap("put", key, f"value of {key}"))
        self.acknowledged.append(key)

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        """Writes all the while. Each write must succeed within the client's default timeout."""
        ended, failures = threading.Event(), list[Failed]()

        def write_on() -> None:
            try:
                while len(self.acknowledged) < WRITES_MAX and not ended.wait(0.2):
                    self.write()
            except Failed as failure:
                failures.append(failure)

        writer = threading.Thread(target=write_on, daemon=True)
        writer.start()
        try:
            yield
        finally:
            ended.set()
        writer.join()
        require(not failures, f"a write failed meanwhile: {failures}")

    def status(self) -> Any:
        return json.loads(self.raftmap("status", "--json").stdout or "{}")

    def verify(self) -> str:
        """Waits for three voters, and returns a summary if no write is lost."""
        wait_until("the cluster tolerates a failure", lambda: self.status().get("tolerates") == 1)
        self.write()
        pairs = map(json.loads, output(self.raftmap("export")).splitlines())
        found = {pair.get("key"): pair.get("value") for pair in pairs}
        lost = [key for key in self.acknowledged if found.get(key) != f"value of {key}"]
        require(not lost, f"acknowledged writes are lost: {lost}")
        wait_until("every member has its own copy", lambda: all(map(self._has_last_write, self.members)))
        return f"{len(self.acknowledged)} acknowledged writes are there"

    def _has_last_write(self, member: str) -> bool:
        return self.raftmap("get", self.acknowledged[-1], "--stale", "--servers", member).returncode == 0
