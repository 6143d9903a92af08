"""Writes the fixture's Python map, and kills itself under a lock: `write.py DIR BACKUP`."""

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


class Shop:
    """A memoized method goes by the class and the attributes of its `self`."""

    def __init__(self, city: str) -> None:
        self.city = city


# The class has another module when this file is imported.
Shop.__module__ = "shops"


def main(path: str, backup: str) -> None:
    m = raftmap.open(path)
    write_values(path)
    century = datetime.timedelta(seconds=CENTURY)
    m.add("session", "ada", ttl=century)
    m.set("session", "bob", keep_ttl=True)
    m.memoize(century, name="price", key=lambda item, log: item)(lambda item, log: 4.5)("tea", sys.stderr)
    m.memoize(century, name="rent")(lambda self, months: 900)(Shop("Oslo"), 1)

    # The process dies with its first job.
    orders = m.queue("orders", ttl=datetime.timedelta(days=1))
    for item in "tea", "milk":
        orders.push({"item": item})
    orders.push({"item": "wine"}, delay=century)
    _running = orders.take()

    # The backup has this lock too, and marks it as one of a process.
    m.lock("nightly", ttl=datetime.timedelta(days=1)).acquire()
    m.backup(backup)
    os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    main(*sys.argv[1:])
