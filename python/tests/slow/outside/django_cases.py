"""Gives Django's own tests of caches and sessions this backend. Runs in the folder `tests` of Django's source."""

import json
import os

from cache.tests import BaseCacheTests, caches_setting_for_tests
from django.core.cache import cache, caches
from django.test import TestCase, override_settings
from sessions_tests import tests as sessions

CACHES = caches_setting_for_tests(BACKEND="raftmap.django.Cache", LOCATION=os.environ["LOCATION"])
for settings in CACHES.values():
    settings["OPTIONS"] = settings.get("OPTIONS", {}) | json.loads(os.environ["OPTIONS"])


@override_settings(CACHES=CACHES)
class CacheTests(BaseCacheTests, TestCase):
    def test_a_value_that_is_too_large_fails_as_with_memcached(self):
        large = "x" * (2 << 20)
        cache.set_many({"a": 1, "b": 1})
        cache.set("a", large)
        self.assertEqual(cache.set_many({"b": large, "c": 1}), ["b"])
        self.assertIs(cache.add("d", large), False)
        self.assertEqual(cache.get_many("abcd"), {"c": 1})

    def test_max_entries_bounds_every_kind_of_write(self):
        bounded = caches["cull"]
        bounded.set_many(dict.fromkeys(map(str, range(100)), 1))
        for key in range(100, 140):
            bounded.add(str(key), 1)
            self.assertLessEqual(len(bounded.get_many(map(str, range(140)))), 30)

    def test_a_write_of_an_existing_key_evicts_nothing(self):
        bounded, keys = caches["cull"], list(map(str, range(30)))
        bounded.set_many(dict.fromkeys(keys, 1))
        bounded.set("0", 2)
        self.assertEqual([key for key in keys if bounded.add(key, 3)], [])

    async def test_aincr_keeps_the_timeout(self):
        await cache.aset("n", 1, timeout=None)
        self.assertEqual(await cache.aincr("n"), 2)
        self.assertIsNone(cache.ttl("n"))


@override_settings(CACHES=CACHES)
class SessionTests(sessions.CacheSessionTests):
    pass


@override_settings(CACHES=CACHES)
class CachedDatabaseSessionTests(sessions.CacheDBSessionTests):
    pass
