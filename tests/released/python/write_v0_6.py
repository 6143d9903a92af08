"""Writes the fixture's Python map with 0.6.0, and kills itself under a lock: `write_v0_6.py DIR BACKUP`."""

import datetime
import os
import signal
import sys
from typing import Any

import raftmap

# TTLs follow the clock, and the fixture must outlive them.
CENTURY = 100 * 365 * 86_400


class Hex:
    """A codec of a program's own."""

    def dumps(self, value: int) -> str:
        return hex(value)

    def loads(self, data: bytes) -> int:
        return int(data, 16)


# For each prefix: the option `values`, and the pairs.
WRITTEN: dict[str, tuple[Any, dict[str, Any]]] = {
    "json/": (
        "json",
        {
            "user": {"name": "Zoë", "roles": ["admin"]},
            "none": None,
            "größe": [0.1, 1e300, 2**70, True],
            "text": '1.10\n"',
        },
    ),
    "bytes/": ("bytes", {"all": bytes(range(256)), "empty": b""}),
    "str/": ("str", {"text": "naïve \0 \U0001f600"}),
    "pickle/": ("pickle", {"objects": {7: (datetime.date(2027, 1, 2), {1})}}),
    "codec/": (Hex(), {"number": 255}),
}


def write_values(path: str | os.PathLike[str]) -> None:
    for prefix, (values, pairs) in WRITTEN.items():
        with raftmap.open(path, values=values) as m:
            m.within(prefix).update(pairs)


def main(path: str, backup: str) -> None:
    m = raftmap.open(path)
    write_values(path)
    m.incr("hits", 41)
    m.set("session", "ada", ttl=CENTURY)
    m.memoize(CENTURY, name="price")(lambda item, count=2: 4.5)("tea")
    m.backup(backup)

    with m.lock("nightly", ttl=86_400):
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    main(*sys.argv[1:])
