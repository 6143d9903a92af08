"""What differs under gevent, where one thread runs many greenlets. This package never imports gevent first."""

import sys
import threading
from collections.abc import Callable
from typing import Any


def hub_to_yield_to() -> Any:
    """Returns gevent's event loop if a wait of the caller would hold up other greenlets, and otherwise `None`."""
    gevent = sys.modules.get("gevent")
    if gevent is None:
        return None
    if not (_patcher_of("socket") or gevent.hub._get_hub()):
        return None

    # The loop's own callbacks cannot yield to it.
    hub = gevent.get_hub()
    return None if gevent.getcurrent() is hub else hub


def start_thread(name: str, work: Callable[[], None]) -> Callable[[float], object]:
    """Runs `work` on a daemon thread of the system. Returns a function that waits some seconds for its end."""
    monkey = _patcher_of("threading")
    if monkey is None:
        thread = threading.Thread(target=work, name=name, daemon=True)
        thread.start()
        return lambda seconds: None if thread is threading.current_thread() else thread.join(seconds)

    # A patched thread is a greenlet, in which native code would block all others.
    start, new_lock = monkey.get_original("_thread", ["start_new_thread", "allocate_lock"])
    running = new_lock()
    running.acquire()

    def run() -> None:
        try:
            work()
        finally:
            running.release()

    start(run, ())
    return lambda seconds: running.acquire(timeout=seconds) and running.release()


def _patcher_of(module: str) -> Any:
    """Returns `gevent.monkey` if it has patched `module`."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey if monkey and monkey.is_module_patched(module) else None
