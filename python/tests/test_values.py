"""The encodings of values. Only `values="pickle"` unpickles, and a refused value writes nothing."""

import json
import marshal
import math
import os
import pickle
import zlib

import pytest
from conftest import LONG, MIB, PATIENCE

import raftmap

# Each way to store one value.
WRITES = [
    lambda m, value: m.set("new", value),
    lambda m, value: m.set("new", value, ttl=LONG),
    lambda m, value: m.setdefault("new", value),
    lambda m, value: m.update([("good", m.get("old")), ("new", value)]),
    lambda m, value: m.transact(lambda t: (t.delete("old"), t.set("new", value))),
]

# Each way to read the key "a", which is the only one.
READS = [
    lambda m: m.get("a"),
    lambda m: m.get_many(["a"]),
    lambda m: list(m.items()),
    lambda m: list(m.values()),
    lambda m: m.setdefault("a"),
    lambda m: m.pop("a"),
    lambda m: m.popitem(),
    lambda m: m.transact(lambda t: t["a"]),
    lambda m: m.transact(lambda t: t.items()),
]


class Compressed:
    def dumps(self, value):
        return zlib.compress(value.encode())

    def loads(self, data):
        return zlib.decompress(data).decode()


class MakesDirectory:
    """Leaves a trace when it is unpickled."""

    def __init__(self, path):
        self.path = str(path)

    def __reduce__(self):
        return os.mkdir, (self.path,)


@pytest.mark.parametrize(
    ("values", "value", "stored"),
    [
        ("json", {"é": [1, 2.5, None, True, 10**20]}, f'{{"é":[1,2.5,null,true,{10**20}]}}'.encode()),
        ("bytes", b"\0\xff", b"\0\xff"),
        ("bytes", b"", b""),
        ("str", "é", "é".encode()),
        ("str", "", b""),
        ("pickle", {(1, 2)}, pickle.dumps({(1, 2)}, protocol=5)),
        (json, [1, 2], b"[1, 2]"),
        (Compressed(), "text", zlib.compress(b"text")),
    ],
    ids=["json", "bytes", "no bytes", "str", "empty str", "pickle", "codec of str", "codec of bytes"],
)
def test_a_value_comes_back_and_is_stored_as_other_programs_expect(open_handle, face, values, value, stored):
    either = face(open_handle(values=values)).within("p/")
    either.set("a", value)

    assert "a" in either
    assert either.get("a", "absent") == value
    assert either.get_many(["a"]) == dict(list(either.items())) == {"a": value}
    assert open_handle(values="bytes")["p/a"] == stored


def test_json_returns_a_tuple_as_a_list_also_from_setdefault(m):
    assert m.setdefault("a", (1, 2)) == m["a"] == [1, 2]


def test_a_buffer_is_stored_as_bytes(open_handle):
    m = open_handle(values="bytes")
    m.update(a=bytearray(b"1"), b=memoryview(b"2"))
    assert [(type(value), value) for value in m.values()] == [(bytes, b"1"), (bytes, b"2")]


def test_changing_a_value_that_was_stored_or_read_stores_nothing(m):
    m["a"] = value = [1]
    value.append(2)
    m["a"].append(3)
    assert m["a"] == [1]


@pytest.mark.parametrize(
    ("values", "good", "bad", "error", "message"),
    [
        ("json", 1, {1}, TypeError, "set is not JSON serializable"),
        ("json", 1, b"1", TypeError, "bytes is not JSON serializable"),
        ("json", 1, [math.nan], ValueError, "not JSON compliant"),
        ("json", 1, math.inf, ValueError, "not JSON compliant"),
        ("bytes", b"1", "1", TypeError, "must be bytes, not str"),
        ("bytes", b"1", 3, TypeError, "must be bytes, not int"),
        ("str", "1", b"1", TypeError, "must be a str, not bytes"),
        ("pickle", 1, (number for number in ()), TypeError, "cannot pickle"),
    ],
)
def test_a_value_of_a_wrong_type_is_refused_and_nothing_is_written(
    open_handle, face, values, good, bad, error, message
):
    m = open_handle(values=values)
    m["old"] = good
    for write in WRITES:
        with pytest.raises(error, match=message):
            write(face(m), bad)
    assert m == {"old": good}


def test_a_value_above_one_mebibyte_is_refused_and_nothing_is_written(open_handle, face):
    m = open_handle(values="bytes")
    m["old"] = b"1"
    for write in WRITES:
        with pytest.raises(raftmap.TooLarge, match=f"{MIB + 1}.*{MIB}"):
            write(face(m), bytes(MIB + 1))
    assert m == {"old": b"1"}


def test_the_longest_key_and_the_largest_value_are_stored(open_handle):
    m = open_handle(values="bytes")
    rows = {"é" * 2048: bytes(MIB)}
    m.update(rows)
    assert m == rows


def test_a_pickle_is_only_unpickled_on_request(m, either, open_handle, tmp_path):
    trace, pickling = tmp_path / "unpickled", open_handle(values="pickle")
    with either.watch() as changes:
        pickling["a"] = MakesDirectory(trace)
        with pytest.raises(raftmap.BadValue):
            changes.next(PATIENCE)

    for read in READS:
        with pytest.raises(raftmap.BadValue):
            read(either)
    assert not trace.exists()

    pickling.get("a")
    assert trace.exists()


@pytest.mark.parametrize("values", ["json", "str", "pickle"])
def test_a_value_that_does_not_fit_names_its_key_and_can_be_deleted(open_handle, values):
    open_handle(values="bytes")["a"] = b"\xff"
    m = open_handle(values=values)

    with pytest.raises(raftmap.BadValue, match=f"'a' as {values}: values='bytes'") as raised:
        m["a"]
    assert raised.value.__cause__ is not None

    assert "a" in m and list(m) == ["a"]
    del m["a"]
    assert not m


@pytest.mark.parametrize("values", ["bytes", "str", "pickle", json], ids=["bytes", "str", "pickle", "codec"])
def test_incr_needs_json(m, open_handle, face, values):
    with pytest.raises(TypeError, match="incr needs values='json'"):
        face(open_handle(values=values)).incr("n")
    assert not m


def test_a_codec_that_returns_neither_bytes_nor_str_writes_nothing(m, open_handle):
    codec = Compressed()
    codec.dumps = len
    with pytest.raises(TypeError, match="must be bytes, not int"):
        open_handle(values=codec)["a"] = "text"
    assert not m


@pytest.mark.parametrize("key", [7, -1.5e-30, True, None])
def test_a_dict_key_that_would_become_a_str_is_refused_and_nothing_is_written(m, key):
    m["old"] = {"7": {"null": 1}}
    for write in WRITES:
        with pytest.raises(TypeError, match=f'the dict key {key!r} .*values="pickle"'):
            write(m, [{"cart": ({"a": 1, key: 5},)}])
    assert m == {"old": {"7": {"null": 1}}}


@pytest.mark.parametrize("value", [{1}, b"", float("nan"), {(1, 2): 3}, "\udc80"], ids=ascii)
def test_a_value_that_json_cannot_hold_names_the_option(either, value):
    with pytest.raises((TypeError, ValueError), match='values="pickle"'):
        either.set("a", value)


def test_a_map_with_a_module_as_its_codec_can_be_pickled(open_handle):
    open_handle(values=marshal)["a"] = {1}
    with pickle.loads(pickle.dumps(open_handle(values=marshal))) as copy:
        assert copy["a"] == {1}
