"""For `far` and `reads.py`: three members in network namespaces of their own, with a delay line between them."""

import contextlib
import multiprocessing
import subprocess
from collections.abc import Iterator

import delay
from common import Processes

HOSTS = {id: f"10.0.0.{id}" for id in (1, 2, 3)}

# The arguments that run a command in each member's namespace.
Machines = dict[int, list[str]]


def run(*command: str) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


@contextlib.contextmanager
def connected(processes: Processes, round_trip_seconds: float, loss: float) -> Iterator[Machines]:
    """Joins each member to this process by a bridge, and to the other members by the delay line."""
    machines, devices = Machines(), dict[str, int]()
    run("sh", "-ec", "ip link add name switch up type bridge; ip address add 10.0.0.9/24 dev switch")
    for id, host in HOSTS.items():
        holder = processes.start(
            "unshare", "--net", "sh", "-c", "echo; exec sleep inf", output=subprocess.PIPE
        )
        holder.stdout.readline()
        machines[id], devices[host] = ["nsenter", "--net", f"--target={holder.pid}"], delay.device(f"far{id}")
        run(
            *f"ip link add name port{id} up master switch type veth peer name eth0 netns {holder.pid}".split()
        )
        run(*f"ip link set far{id} netns {holder.pid}".split())
        steps = [f"address add {host}/24 dev eth0", "link set eth0 up", "link set lo up"]
        steps += [
            f"link set far{id} txqueuelen 10000 up"
        ]  # so that a burst is not lost on its way to the line
        steps += [f"route add {other} dev far{id} src {host}" for other in HOSTS.values() if other != host]
        for step in steps:
            run(*machines[id], "ip", *step.split())
    shape = devices, round_trip_seconds / 2, loss
    line = multiprocessing.get_context("fork").Process(target=delay.carry, args=shape)
    line.start()
    try:
        yield machines
        if not line.is_alive():
            raise SystemExit("the delay line ended before the load")
    finally:
        line.kill()
        line.join()
