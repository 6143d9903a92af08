"""Finds the closed-over variables in which a function only keeps a tally, as by `runs += 1` or `runs.append(x)`.

The function never reads these, so they cannot change its result. If they counted as its input, it would never
find a stored result.
"""

import dis
import functools
from collections.abc import Iterable
from types import CodeType


def _increments() -> list[list[str]]:
    """Returns the instructions that this version of Python has for each way to count."""
    runs = fields = items = None

    def count() -> None:
        nonlocal runs
        runs += 1  # type: ignore[operator]
        fields.runs += 1  # type: ignore[attr-defined]
        items[0] += 1  # type: ignore[index]

    names = [instruction.opname for instruction in dis.get_instructions(count)]
    starts = [at for at, name in enumerate(names) if name == "LOAD_DEREF"]
    ends = [at for at, name in enumerate(names) if name.startswith("STORE_")]
    return [names[start : end + 1] for start, end in zip(starts, ends, strict=True)]


_INCREMENTS = _increments()


@functools.lru_cache(maxsize=1024)
def tallies_of(code: CodeType) -> tuple[frozenset[str], frozenset[str]]:
    """Returns the closed-over variables that `code` only counts in, and those of which it only uses `append`."""
    instructions = list(dis.get_instructions(code))
    counters, lists = set(code.co_freevars), set(code.co_freevars)
    for at, instruction in enumerate(instructions):
        for name in _variables_read_by(instruction):
            if not _is_increment(instructions[at : at + max(map(len, _INCREMENTS))]):
                counters.discard(name)
            following = instructions[at + 1]
            if following.opname not in ("LOAD_ATTR", "LOAD_METHOD") or following.argval != "append":
                lists.discard(name)

    # `locals()` and `super()` read variables without an instruction.
    if {"locals", "vars", "eval", "exec", "super"} & set(code.co_names):
        return frozenset(), frozenset()
    return frozenset(counters), frozenset(lists)


def _variables_read_by(instruction: dis.Instruction) -> Iterable[str]:
    is_load = "LOAD" in instruction.opname and instruction.opcode in (*dis.hasfree, *dis.haslocal)
    if not is_load:
        return ()
    return instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)


def _is_increment(instructions: list[dis.Instruction]) -> bool:
    names = [instruction.opname for instruction in instructions]
    for increment in _INCREMENTS:
        if names[: len(increment)] == increment:
            store = instructions[len(increment) - 1]
            return store.opname != "STORE_DEREF" or store.argval == instructions[0].argval
    return False
