"""A team's year with an embedded member, as docs/use/deploying.md tells it. `run` starts this in namespaces of its own.

Three machines with four web workers each count under load, and go through every step. Nothing sleeps: a step goes
on when a member is ready, a process has ended, or more requests have been served. Only takeovers are timed.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import raftmap
from load import Load
from machines import PATIENCE, WORKERS, Machine, Server, make_network, member_list, wait_for_exit

# The requests that are served between two actions, so that each action meets calls in flight.
REQUESTS_BETWEEN = 60
# The time within which another worker must run the member.
TAKEOVER_SECONDS_MAX = 2


class Team:
    def __init__(self, directory, command):
        self.directory = directory
        self.command = command
        self.secret = directory / "secret"
        self.ids = [1, 2, 3]
        self.load = Load()
        self.longest_takeover = 0.0

        make_network(directory, [1, 2, 3, 4])
        raftmap.new_secret(self.secret)
        # With --preload, the master runs the member. Otherwise one of the workers does.
        self.servers = {id: Server(Machine(directory, id, preloads=id == 2), self.ids) for id in self.ids}
        assert raftmap.init(member_list(self.ids), identity=self.secret, timeout=PATIENCE)
        for server in self.servers.values():
            self.put_in_service(server)

    def put_in_service(self, server):
        server.wait_ready()
        self.servers[server.machine.id] = server
        self.load.add(server)

    def retire(self, server):
        self.load.drain(server)
        server.stop()

    def until(self, condition, what):
        end = time.monotonic() + PATIENCE
        while not condition():
            assert time.monotonic() < end, f"waited in vain for {what}"
            self.load.serve(REQUESTS_BETWEEN)

    def each_server(self):
        """Yields the server of each machine in turn, and the leader's first."""
        leader = self.servers[1].get("status")["leader"]
        for id in sorted(self.servers, key=lambda id: id != leader):
            self.load.serve(REQUESTS_BETWEEN)
            yield self.servers[id]

    def deploy_by_restart(self):
        for old in self.each_server():
            self.retire(old)
            self.put_in_service(Server(old.machine, self.ids))

    def deploy_with_overlap(self):
        for old in self.each_server():
            new = Server(old.machine, self.ids)
            self.put_in_service(new)
            self.retire(old)
            new.wait_ready()

    def kill_workers(self):
        for server in self.each_server():
            for aims_at_member in True, False, True:
                self.until(lambda: len(server.workers()) == WORKERS, "all workers")  # noqa: B023 - Called at once.
                runner = server.machine.member_pid()
                assert runner in server.workers() or server.machine.preloads
                kills_member = aims_at_member and runner in server.workers()
                self.kill(server, runner if kills_member else min(server.workers() - {runner}))
                assert (server.machine.member_pid() != runner) == kills_member

    def kill(self, server, pid):
        with self.load.killing_a_worker_of(server):
            began = time.monotonic()
            os.kill(pid, signal.SIGKILL)
            wait_for_exit(pid)

            # Only a running member reports its metrics.
            server.get("metrics")
            self.longest_takeover = max(self.longest_takeover, time.monotonic() - began)
        server.wait_ready()

    def replace_each_disk(self):
        for old in self.each_server():
            self.retire(old)
            shutil.rmtree(old.machine.directory / "data")
            self.put_in_service(Server(old.machine, self.ids))

    def replace_a_machine_by_a_new_id(self):
        lost = self.servers.pop(3)
        self.load.drain(lost)
        lost.machine.unplug()
        lost.stop()

        self.ids = [1, 2, 4]
        new = Server(Machine(self.directory, 4, preloads=False), self.ids)
        self.until(lambda: "`Map.remove_member` for 3" in new.get("readiness"), "the advice to remove node 3")
        assert new.get("status")["unlisted_voters"] == [3]
        new.get("remove", 3)
        self.put_in_service(new)

        assert self.servers[1].get("status")["warnings"], "node 1 still has the old list"
        self.deploy_by_restart()

    def rotate_the_secret(self):
        for step, trusted in ("new-authority", 2), ("drop-authority", 1):
            subprocess.run(
                [self.command, "cert", step, "--cluster", self.secret], check=True, capture_output=True
            )
            for server in self.each_server():
                server.machine.copy_secret(self.secret)
            self.until(lambda: self.have_all_rotated(trusted), step)  # noqa: B023 - Called at once.

    def have_all_rotated(self, trusted):
        """Returns whether each member trusts that many authorities, and has its certificate from the newest."""
        servers = ",".join(member_list(self.servers).values())
        status = [self.command, "status", "--json", "--servers", servers, "--identity", self.secret]
        nodes = json.loads(subprocess.run(status, check=False, capture_output=True).stdout)["nodes"]
        loaded = [node.get("ca") for node in nodes]
        return all(
            ca and len(ca["trusted"]) == trusted and ca["issuer"] == ca["trusted"][-1] for ca in loaded
        )

    def check_health(self):
        for server in self.servers.values():
            server.wait_ready()
            status = server.get("status")
            assert [(member["id"], member["role"]) for member in status["members"]] == [
                (id, "voter") for id in self.ids
            ], status
            assert not status["warnings"], status


def live_a_year(team):
    for step in (
        team.deploy_by_restart,
        team.deploy_with_overlap,
        team.kill_workers,
        team.replace_each_disk,
        team.replace_a_machine_by_a_new_id,
        team.rotate_the_secret,
        team.kill_workers,
    ):
        began, served = time.monotonic(), len(team.load.sums)
        step()
        team.load.serve(REQUESTS_BETWEEN)
        longest = team.load.take_longest()
        team.check_health()
        took, served = time.monotonic() - began, len(team.load.sums) - served
        print(
            f"{step.__name__:30} {took:5.1f} s {served:6} requests, the longest {longest:.2f} s", flush=True
        )

    # No step involves a copy of a data directory.
    for log in team.directory.glob("db-*/log"):
        assert "runs twice" not in log.read_text(), f"{log.parent.name} has taken itself for a copy"

    team.load.stop()
    total = team.servers[1].get("total")
    team.load.judge(total)
    print(f"counted to {total}; {len(team.load.failures)} requests of killed workers have failed")
    print(f"a member answered again at most {team.longest_takeover:.2f} s after a kill")
    assert team.longest_takeover < TAKEOVER_SECONDS_MAX


def main():
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name:
        directory = Path(name)
        try:
            live_a_year(Team(directory, os.path.abspath(sys.argv[1])))
        except BaseException:
            for log in sorted(directory.glob("db-*/log")):
                print(f"--- {log.parent.name}\n{log.read_text()[-4000:]}", file=sys.stderr)
            raise


if __name__ == "__main__":
    main()
