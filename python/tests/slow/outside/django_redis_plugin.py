"""A plugin for pytest that gives the backend tests of django-redis this backend, and leaves out what it cannot have."""

import json
import os
import re
from types import SimpleNamespace

import django
import pytest
from django.conf import settings as django_settings
from django.core.cache import caches

from raftmap.django import Cache

OTHER_DATA_TYPES = re.compile(
    r"test_(h(set|del|len|keys|exists|ash_)|interstore|s(add|card|diff|inter|ismember|mismember|move|pop|rand|rem|scan|union))"
)
# These look at the client of django-redis, at its connections or at a pipeline.
OF_REDIS_ITSELF = {
    "test_set_call_empty_pipeline",
    "test_delete_pattern_with_custom_count",
    "test_delete_pattern_with_settings_default_scan_count",
    "test_close_uninitialized_client",
    "test_close_client",
    "test_close_with_signal_parameter",
    "test_primary_replica_switching",
    "test_primary_replica_switching_with_index",
}

OPTIONS = json.loads(os.environ["OPTIONS"])
BACKEND = {"BACKEND": "raftmap.django.Cache", "LOCATION": os.environ["LOCATION"], "OPTIONS": OPTIONS}
django_settings.configure(CACHES={"default": BACKEND})
django.setup()
# Many tests ask which client and which serializer they have, to choose what to expect.
Cache.client = SimpleNamespace(_serializer=None)


def pytest_collection_modifyitems(config, items):
    left_out = [item for item in items if item.name in OF_REDIS_ITSELF or OTHER_DATA_TYPES.match(item.name)]
    config.hook.pytest_deselected(items=left_out)
    items[:] = [item for item in items if item not in left_out]


@pytest.fixture
def cache():
    yield caches["default"]
    caches["default"].clear()


@pytest.fixture
def settings():
    """One test sets an option of django-redis, which means nothing here."""
    return SimpleNamespace()
