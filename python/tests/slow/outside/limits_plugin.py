"""A plugin for pytest that gives the tests of `limits` this storage in place of the one in memory."""

import json
import os

import pytest

import raftmap.limits

URI, OPTIONS = f"raftmap://{os.environ['LOCATION']}", json.loads(os.environ["OPTIONS"])


def pytest_collection_modifyitems(items):
    def is_in_memory(item):
        parameters = item.callspec.params if hasattr(item, "callspec") else {}
        return parameters.get("uri") == "memory://" and "fixture" in parameters

    items[:] = filter(is_in_memory, items)
    for item in items:
        item.callspec.params.update(uri=URI, args=OPTIONS)
        if "expected_instance" in item.callspec.params:
            item.callspec.params["expected_instance"] = raftmap.limits.Storage


@pytest.fixture(autouse=True)
def empty_storage():
    raftmap.limits.Storage(URI, **OPTIONS).reset()
