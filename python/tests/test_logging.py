"""The library's log reaches the logger `raftmap`, whatever the program is doing."""

import logging
import os
import sys
import threading

from programs import Program, host_of, hosting, join_child, pause, run, say, wait_until

import raftmap


def test_the_records_of_an_open_reach_logging_with_their_level_and_text(tmp_path, caplog):
    # A `%` in a record is text, and no placeholder.
    path = tmp_path / "100%s"

    with caplog.at_level(logging.INFO, "raftmap"), raftmap.open(path):
        found = wait_until(lambda: [record for record in caplog.records if str(path) in record.getMessage()])

    assert (found[0].name, found[0].levelno) == ("raftmap", logging.INFO)
    assert found[0].getMessage().startswith("a new log begins")


def test_a_guest_that_makes_no_call_logs_its_takeover(tmp_path):
    def program(path, log):
        with raftmap.open(path):
            logging.basicConfig(level=logging.INFO, filename=log)
            say("idle")
            pause()

    path, log = tmp_path / "map", tmp_path / "log"
    with hosting(path) as host, Program(program, path, log) as guest:
        assert guest.hear() == "idle"
        host.kill()

        wait_until(lambda: "role=Leader" in log.read_text())
        assert host_of(path) == guest.pid


def test_a_forked_child_logs_its_own_records_and_none_that_wait_in_its_parent(tmp_path):
    def program(directory):
        parent = os.getpid()
        has_forked = threading.Event()
        messages = []

        def note(record):
            if os.getpid() == parent:
                has_forked.wait()
            messages.append(record.getMessage())

        logging.getLogger("raftmap").setLevel(logging.INFO)
        logging.getLogger("raftmap").addFilter(note)

        # Each connection's thread waits with its first record, so the later ones are still queued at the fork.
        with raftmap.open(f"{directory}/first"), raftmap.open(f"{directory}/queued"):
            if os.fork() == 0:
                with raftmap.open(f"{directory}/child"):
                    wait_until(lambda: any(f"{directory}/child" in message for message in messages))
                assert not any(f"{directory}/queued" in message for message in messages)
                sys.exit()
            join_child()

            has_forked.set()
            wait_until(lambda: any(f"{directory}/queued" in message for message in messages))

    run(program, tmp_path)


def test_a_handler_may_store_the_records_in_the_map(tmp_path):
    def program(path):
        class Storing(logging.Handler):
            def emit(self, record):
                is_open.wait()
                m[f"log/{record.getMessage()}"] = record.levelname

        is_open = threading.Event()
        logging.basicConfig(level=logging.INFO, handlers=[Storing()])
        m = raftmap.open(path)
        is_open.set()

        wait_until(lambda: list(m.values("log/a new log begins")) == ["INFO"])

    run(program, tmp_path)
