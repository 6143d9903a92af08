"""Applications under a real gunicorn: examples/web_workers.py, and a counter whose workers are killed."""

import ast
import http.client
import os
import shlex
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest
from support import EXAMPLES, LONG_TTL, PATIENCE, Programs, assert_exact, host_of, wait_for

import raftmap

EXAMPLE = (EXAMPLES / "web_workers.py").read_text()
WORKERS = 3
CLIENTS = 4
KILLS = 5

with_and_without_preload = pytest.mark.parametrize("preload", [[], ["--preload"]], ids=["plain", "preload"])


@pytest.fixture
def programs(tmp_path):
    with Programs(tmp_path) as programs:
        yield programs


class Server:
    """A gunicorn on a loopback port. The port listens from the start, so a request waits for a worker."""

    def __init__(self, programs, *arguments):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.port = listener.getsockname()[1]
            # gunicorn must not kill a worker that only stalls, and must put no socket into the home directory.
            options = "--bind", f"fd://{listener.fileno()}", "--timeout", "0", "--no-control-socket"
            self.master = programs.start(
                sys.executable, "-m", "gunicorn", *options, *arguments, pass_fds=[listener.fileno()]
            )

    def request(self, method="GET", path="/", **headers):
        """Returns the response, and its text."""
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=PATIENCE)) as connection:
            connection.request(method, path, headers=headers)
            response = connection.getresponse()
            return response, response.read().decode()

    def status(self, **headers):
        return self.request(**headers)[0].status

    def log_in(self):
        """Returns the cookie of a new session."""
        return self.request("POST", "/login?name=ada")[0].headers["Set-Cookie"].split(";")[0]

    def workers(self):
        found = set()
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(FileNotFoundError, ProcessLookupError):
                if f"\nPPid:\t{self.master.pid}\n" in (process / "status").read_text():
                    found.add(int(process.name))
        return found

    def kill(self, pid):
        """Kills the worker `pid`. Returns false if that is no worker, or has ended by itself."""
        if pid not in self.workers():
            return False
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
        wait_for(lambda: pid not in self.workers(), "the worker's end")

        # The master logs the cause after it has waited for the worker, and before it starts the next one.
        wait_for(lambda: len(self.workers()) >= WORKERS, "a new worker")
        return f"(pid:{pid}) was sent SIGKILL" in self.master.log()

    def reload(self):
        wait_for(lambda: len(self.workers()) == WORKERS, "all workers")
        old = self.workers()
        self.master.send_signal(signal.SIGHUP)
        wait_for(lambda: not old & self.workers(), "the end of the old workers")

    def stop(self):
        self.master.terminate()
        self.master.finish()


# The example.


def start_example(programs, preload, code="", **constants):
    """Runs a copy of the example, with other `constants`, and with `code` just before its job begins."""
    assert all(f"\n{name} = " in EXAMPLE for name in constants)
    changes = "".join(f"{name} = {value}\n" for name, value in constants.items()) + code
    before, after = EXAMPLE.split("\nstart_offering()\n")
    (programs.directory / "web_workers.py").write_text(f"{before}\n{changes}\nstart_offering()\n{after}")
    return Server(programs, *preload, "--workers", str(WORKERS), "web_workers:app")


def printed_reports(server):
    """Returns the period and the content of each report that the example has printed."""
    pairs = (line.removeprefix("report ").split(": ", 1) for line in server.master.lines())
    return [(period, ast.literal_eval(report)) for period, report in pairs]


def test_the_commands_in_the_examples_docstring_print_what_it_says(programs, tmp_path):
    (tmp_path / "web_workers.py").write_text(EXAMPLE)
    lines = [line.strip() for line in ast.get_docstring(ast.parse(EXAMPLE)).splitlines() if line[:1] == " "]
    prompt, program, *arguments = shlex.split(lines[0])
    assert (prompt, program) == ("$", "gunicorn")
    visits = list(zip(lines[1::2], lines[2::2], strict=True))

    def visit(server, line):
        assert line.startswith("$ curl ") and "localhost:8000" in line
        words = shlex.split(line.replace("localhost:8000", f"127.0.0.1:{server.port}"))[1:]
        return subprocess.check_output(
            [*words, "--silent", "--noproxy", "*"], cwd=tmp_path, text=True, timeout=PATIENCE
        )

    server = Server(programs, *arguments)
    for line, answer in visits:
        assert visit(server, line) == f"{answer}\n"
    wait_for(lambda: printed_reports(server), "a report")
    server.stop()
    assert "Traceback" not in server.master.log()

    # The session outlasts a restart, here without --preload, and then a kill of the map's host.
    arguments.remove("--preload")
    server = Server(programs, *arguments)
    line, answer = next(pair for pair in visits if "-b cookies" in pair[0])
    assert visit(server, line) == f"{answer}\n"
    wait_for(lambda: server.kill(host_of(tmp_path / "data/web")), "a kill of the host")
    assert visit(server, line) == f"{answer}\n"


@with_and_without_preload
def test_the_examples_workers_together_admit_exactly_the_rate_limit(programs, preload):
    server = start_example(programs, preload, RATE_WINDOW=LONG_TTL)
    cookie = server.log_in()

    with ThreadPoolExecutor(CLIENTS) as pool:
        statuses = list(pool.map(lambda _: server.status(Cookie=cookie), range(120)))
    assert sorted(statuses) == [200] * 99 + [429] * 21


def test_the_example_admits_an_address_again_although_it_keeps_asking(programs):
    server = start_example(programs, [], RATE_LIMIT=1, RATE_WINDOW=1)

    wait_for(lambda: server.status() == 429, "a refusal")
    wait_for(lambda: server.status() == 403, "the next window")


def test_the_example_refuses_a_session_that_has_expired_or_never_was(programs):
    server = start_example(programs, [], RATE_LIMIT=10**9, SESSION_TTL=1)

    def cookie_that_has_worked():
        cookie = server.log_in()
        return server.status(Cookie=f"theme=dark; {cookie}") == 200 and cookie

    cookie = wait_for(cookie_that_has_worked, "a session")
    for wrong in "session=", "session=" + "0" * 32, "session=" + "a" * 5000, '";=\xff':
        assert server.status(Cookie=wrong) == 403
    wait_for(lambda: server.status(Cookie=cookie) == 403, "the session's end")


# The job notes each of its runs, and goes on until all workers have offered to run it.
JOB_THAT_WAITS_FOR_ALL = f"""
real_report_if_due, real_make_report = report_if_due, make_report

def report_if_due():
    shared[f"offers/{{os.getpid()}}"] = os.getppid()
    real_report_if_due()

def make_report():
    shared.incr("runs")
    while sum(parent != {os.getpid()} for parent in shared.values("offers/")) < {WORKERS}:
        time.sleep(0.05)
    return real_make_report()
"""


@with_and_without_preload
def test_the_examples_job_runs_once_in_a_period_although_all_workers_offer(programs, preload, tmp_path):
    server = start_example(programs, preload, JOB_THAT_WAITS_FOR_ALL, REPORT_PERIOD=1, LOCK_TTL=LONG_TTL)
    wait_for(lambda: len(printed_reports(server)) >= 3, "three reports")

    with raftmap.open(tmp_path / "data/web") as m, m.lock("report", ttl=LONG_TTL, timeout=PATIENCE):
        printed = printed_reports(server)
        assert sorted(printed, key=lambda pair: pair[0]) == list(m.within("report/").items())
        assert m["runs"] == len(printed)


# The job fails in the master, which cannot be killed. In a worker, it waits until the test lets it go on.
JOB_THAT_HANGS = f"""
real_make_report = make_report

def make_report():
    if os.getppid() == {os.getpid()}:
        raise RuntimeError("the master leaves the job to the workers")
    shared["running"] = os.getpid()
    while "go on" not in shared:
        time.sleep(0.05)
    return real_make_report()
"""


@with_and_without_preload
def test_another_worker_runs_the_examples_job_if_its_worker_is_killed(programs, preload, tmp_path):
    server = start_example(programs, preload, JOB_THAT_HANGS, REPORT_PERIOD=10**12, LOCK_TTL=2)
    server.log_in()

    with raftmap.open(tmp_path / "data/web") as m:
        killed = wait_for(lambda: m.get("running"), "the job's start")
        assert server.kill(killed)
        m["go on"] = True

        wait_for(lambda: printed_reports(server), "the report")
        assert printed_reports(server) == [("0", m["report/0"])]
        assert m["report/0"]["pid"] in server.workers() - {killed}
        assert m["report/0"]["sessions"] == 1


def test_a_worker_that_was_paused_in_the_examples_job_stores_no_second_report(programs, tmp_path):
    # A paused host would stop its guests, so the master hosts.
    server = start_example(programs, ["--preload"], JOB_THAT_HANGS, REPORT_PERIOD=10**12, LOCK_TTL=2)
    server.log_in()

    with raftmap.open(tmp_path / "data/web") as m:
        paused = wait_for(lambda: m.get("running"), "the job's start")
        os.kill(paused, signal.SIGSTOP)
        wait_for(lambda: "\nState:\tT" in Path(f"/proc/{paused}/status").read_text(), "the pause")
        m["go on"] = True
        report = wait_for(lambda: m.get("report/0"), "another worker's report")

        os.kill(paused, signal.SIGCONT)
        wait_for(lambda: "raftmap.LockLost" in server.master.log(), "the refusal of the late report")
        assert m["report/0"] == report and report["pid"] != paused


# A counter.

COUNTER = """
import raftmap

m = raftmap.open("map")

def app(environ, start_response):
    body = str(m.incr("hits")).encode()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
"""


class Load:
    """Clients that ask the counter for sums. A request whose connection breaks is in doubt."""

    def __init__(self, server):
        self.sums = []
        self.broken = []
        self._server = server
        self._stop = threading.Event()
        self._clients = []

    @contextmanager
    def running(self):
        with ThreadPoolExecutor(CLIENTS) as pool:
            self._clients = [pool.submit(self._ask) for _ in range(CLIENTS)]
            try:
                yield
            finally:
                self._stop.set()
        self._raise_failures()

    def wait_for_sums(self):
        wanted = len(self.sums) + 50
        wait_for(lambda: self._raise_failures() or len(self.sums) >= wanted, "more sums")

    def _ask(self):
        while not self._stop.is_set():
            try:
                response, text = self._server.request()
            except (ConnectionError, http.client.IncompleteRead) as error:
                self.broken.append(error)
            else:
                assert response.status == 200, text
                self.sums.append(int(text))

    def _raise_failures(self):
        for client in self._clients:
            if client.done():
                client.result()


@pytest.mark.parametrize(
    "mode", ["plain", "threads", "recycled", "reloaded", "preload", "preload recycled reloaded"]
)
def test_no_sum_comes_twice_and_none_is_lost_while_workers_are_killed(programs, tmp_path, mode):
    options = {"threads": ["--threads", "4"], "recycled": ["--max-requests", "25"], "preload": ["--preload"]}
    arguments = [argument for word in mode.split() for argument in options.get(word, [])]
    (tmp_path / "counter.py").write_text(COUNTER)
    server = Server(programs, *arguments, "--workers", str(WORKERS), "counter:app")

    def victim():
        """Returns the host, or any worker where the master hosts for good."""
        if "preload" not in mode:
            return host_of(tmp_path / "map")
        assert host_of(tmp_path / "map") == server.master.pid
        return min(server.workers(), default=None)

    load = Load(server)
    with load.running():
        for kill in range(KILLS):
            load.wait_for_sums()
            if "reloaded" in mode and kill % 2:
                server.reload()
                load.wait_for_sums()
            wait_for(lambda: server.kill(victim()), "a kill")
        load.wait_for_sums()
    server.stop()

    with raftmap.open(tmp_path / "map") as m:
        print(f"{mode}: {KILLS} kills, {len(load.sums)} sums, {len(load.broken)} in doubt, final {m['hits']}")
        assert_exact(load.sums, m["hits"], in_doubt=len(load.broken))

    # Only the requests of a killed worker fail. The other workers wait for the takeover.
    assert len(load.broken) <= KILLS * (CLIENTS if "threads" in mode else 1), load.broken
    assert "Traceback" not in server.master.log()
    assert ("Autorestarting worker" in server.master.log()) == ("recycled" in mode)
