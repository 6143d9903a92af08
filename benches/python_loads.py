"""Four invented loads of a web application, for benches/python.py. Each is an endless series of steps."""

import itertools
import random
from collections.abc import Callable, Iterator
from typing import NamedTuple

# Whether the step writes, and the number of its key.
Step = tuple[bool, int]

VISITORS = 1000
REQUESTS_PER_LOGIN = 20


class Load(NamedTuple):
    text: str
    # The keys from 0 up to this one exist at the start.
    keys: int
    steps: Callable[[random.Random], Iterator[Step]]


def configuration(choices: random.Random) -> Iterator[Step]:
    while True:
        yield choices.random() < 0.001, choices.randrange(200)


def logins(choices: random.Random) -> Iterator[Step]:
    """Each request reads its visitor's session, and one in five changes it. A login writes a new session."""
    sessions = list(range(VISITORS))
    unused = itertools.count(VISITORS)
    while True:
        visitor = choices.randrange(VISITORS)
        if choices.randrange(REQUESTS_PER_LOGIN) == 0:
            sessions[visitor] = next(unused)
            yield True, sessions[visitor]
            continue

        yield False, sessions[visitor]
        if choices.random() < 0.2:
            yield True, sessions[visitor]


def zipfian(choices: random.Random) -> Iterator[Step]:
    weights = list(itertools.accumulate(rank**-0.99 for rank in range(1, 50_001)))
    while True:
        yield choices.random() < 0.05, choices.choices(range(len(weights)), cum_weights=weights)[0]


def uniform(choices: random.Random) -> Iterator[Step]:
    while True:
        yield False, choices.randrange(50_000)


LOADS = {
    "configuration": Load("200 keys of configuration", 200, configuration),
    "logins": Load("login sessions", VISITORS, logins),
    "zipfian": Load("zipfian keys, 5 % writes", 50_000, zipfian),
    "uniform": Load("uniform keys", 50_000, uniform),
}
