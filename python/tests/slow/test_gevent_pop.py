"""A gevent timeout loses no popped pair."""

from conftest import PATIENCE
from programs import run

import raftmap


def test_a_pop_that_a_gevent_timeout_interrupts_returns_its_pair_or_leaves_it(tmp_path):
    def program(path):
        import gevent

        def pop_under_timeouts(m):
            for number in range(300):
                m["key"] = number
                popped = None
                with gevent.Timeout(number * 1e-5, False):
                    popped = m.pop("key")
                    gevent.sleep(PATIENCE)
                    raise AssertionError("the timeout was lost")
                assert (popped, m.get("key")) in [(number, None), (None, number)]

        with raftmap.open(path, timeout=PATIENCE) as m:
            gevent.spawn(pop_under_timeouts, m).get()

    run(program, tmp_path)
