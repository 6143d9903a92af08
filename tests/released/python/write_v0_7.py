"""Writes the fixture's Python map with 0.7.0, and kills itself under a lock: `write_v0_7.py DIR BACKUP`."""

import os
import signal
import sys
from datetime import timedelta

import raftmap
from write_v0_6 import CENTURY, write_values


class Shop:
    """A memoized method goes by the class and the attributes of its `self`."""

    def __init__(self, city: str) -> None:
        self.city = city


# The class has another module when this file is imported.
Shop.__module__ = "shops"


def main(path: str, backup: str) -> None:
    m = raftmap.open(path)
    write_values(path)
    century = timedelta(seconds=CENTURY)
    m.add("session", "ada", ttl=century)
    m.set("session", "bob", keep_ttl=True)
    m.memoize(century, name="price", key=lambda item, log: item)(lambda item, log: 4.5)("tea", sys.stderr)
    m.memoize(century, name="rent")(lambda self, months: 900)(Shop("Oslo"), 1)

    # The backup has this lock too, and marks it as one of a process.
    m.lock("nightly", ttl=timedelta(days=1)).acquire()
    m.backup(backup)
    os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    main(*sys.argv[1:])
