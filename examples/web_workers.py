"""Web workers share sessions and a rate limit, and elect one of them to run a job. No other server runs.

Start this WSGI application in the directory of this file. It works without `--preload` too.

    $ gunicorn --preload --workers 4 web_workers:app

Then visit it from another terminal. Kill any worker, or restart the server, and the session stays.

    $ curl -X POST -c cookies 'localhost:8000/login?name=ada'
    welcome, ada
    $ curl -b cookies localhost:8000
    hello, ada
    $ curl localhost:8000
    log in first

An address that sends more than 100 requests in a minute is refused for the rest of that minute. Once a
minute, one process stores a report and prints it.
"""

import logging
import os
import re
import secrets
import threading
import time
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qs

import raftmap

# Times are seconds.
SESSION_TTL = 3600
RATE_LIMIT = 100
RATE_WINDOW = 60
REPORT_PERIOD = 60
REPORT_TTL = 24 * 3600
# If a process is killed during the job, another one takes over after this time.
LOCK_TTL = 10

log = logging.getLogger(__name__)

# A map may be opened before a fork. Each worker connects at its first call.
shared = raftmap.open("data/web")
sessions = shared.within("session/")
reports = shared.within("report/")


def app(environ: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
    def respond(status: str, text: str, *headers: tuple[str, str]) -> list[bytes]:
        start_response(status, [("Content-Type", "text/plain; charset=utf-8"), *headers])
        return [f"{text}\n".encode()]

    # The first request creates the counter, and so begins the window. Behind a proxy, count by the address
    # that the proxy reports.
    if shared.incr(f"requests/{environ['REMOTE_ADDR']}", ttl=RATE_WINDOW) > RATE_LIMIT:
        return respond("429 Too Many Requests", "slow down")

    if (environ["REQUEST_METHOD"], environ["PATH_INFO"]) == ("POST", "/login"):
        # A real application checks a password here, and marks the cookie as `Secure`.
        name = parse_qs(environ["QUERY_STRING"]).get("name", ["stranger"])[0]
        token = secrets.token_hex(16)
        sessions.set(token, {"name": name}, ttl=SESSION_TTL)
        cookie = f"session={token}; Path=/; HttpOnly; SameSite=Lax"
        return respond("200 OK", f"welcome, {name}", ("Set-Cookie", cookie))

    found = re.search(r"(?:^|; *)session=([0-9a-f]{32})", environ.get("HTTP_COOKIE", ""))
    session = sessions.get(found[1]) if found else None
    if session is None:
        return respond("403 Forbidden", "log in first")
    return respond("200 OK", f"hello, {session['name']}")


def make_report() -> dict[str, int]:
    """Does the job. It runs again after a kill, so any effect outside the map must be safe to repeat."""
    return {"sessions": len(sessions), "pid": os.getpid()}


def report_if_due() -> None:
    """Stores this period's report, unless another process has done so."""
    period = str(int(time.time() // REPORT_PERIOD))
    if period in reports:
        return

    with shared.lock("report", ttl=LOCK_TTL) as lock:
        # A lock prevents overlap, but not repetition: the previous holder may have made this report.
        if period in reports:
            return
        report = make_report()

        # A process that has lost the lock, as by a long pause, stores nothing.
        reports.transact(lambda t: t.set(period, report, ttl=REPORT_TTL), holding=lock)
        print(f"report {period}: {report}", flush=True)


def offer_to_report() -> None:
    while True:
        try:
            report_if_due()
        except Exception:
            log.exception("the report failed, and is tried again")
        time.sleep(1)


def start_offering() -> None:
    threading.Thread(target=offer_to_report, daemon=True).start()


# With `--preload`, only gunicorn's master imports this module. Its workers are forks, which inherit no thread.
start_offering()
os.register_at_fork(after_in_child=start_offering)
