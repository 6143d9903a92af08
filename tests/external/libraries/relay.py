"""A network between members on loopback, in user space: it delays their datagrams, and can cut one member off."""

import contextlib
import selectors
import socket
import threading
import time
from collections import deque
from collections.abc import Iterable
from pathlib import Path

LOOPBACK = "127.0.0.1"
# How soon the relay notices that it is closed.
IDLE_SECONDS = 0.1


def udp_ports(pid: int) -> set[int]:
    """The ports of a process's UDP sockets, from which it also dials."""
    names = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError):
            names.add(descriptor.readlink().name)
    rows = [
        line.split()
        for table in Path("/proc/net").glob("udp*")
        for line in table.read_text().splitlines()[1:]
    ]
    return {int(row[1].rpartition(":")[2], 16) for row in rows if f"socket:[{row[9]}]" in names}


class Relay:
    """Datagrams to the port `public[P]` reach the port P, and their answers come back."""

    def __init__(self, ports: Iterable[int]) -> None:
        self.delay = 0.0
        self.cut: set[int] = set()
        self.is_open = True
        self.selector = selectors.DefaultSelector()
        # The ports of each socket's member and caller. The member's public socket has no caller.
        self.ends: dict[socket.socket, tuple[int, int | None]] = {}
        self.sockets: dict[tuple[int, int | None], socket.socket] = {}
        self.public = {port: int(self.socket_of(port, None).getsockname()[1]) for port in ports}
        self.thread = threading.Thread(target=self.carry)
        self.thread.start()

    def close(self) -> None:
        self.is_open = False
        self.thread.join()
        self.selector.close()
        for each in self.ends:
            each.close()

    def cut_off(self, pid: int | None) -> None:
        """Drops all datagrams from and to one process; with None, no more."""
        self.cut = udp_ports(pid) if pid else set()

    def socket_of(self, member: int, caller: int | None) -> socket.socket:
        if (member, caller) not in self.sockets:
            made = socket.socket(type=socket.SOCK_DGRAM)
            made.bind((LOOPBACK, 0))
            self.sockets[member, caller], self.ends[made] = made, (member, caller)
            self.selector.register(made, selectors.EVENT_READ, made)
        return self.sockets[member, caller]

    def carry(self) -> None:
        under_way = deque[tuple[float, socket.socket, bytes, int]]()
        while self.is_open:
            wait = under_way[0][0] - time.monotonic() if under_way else IDLE_SECONDS
            for ready, _ in self.selector.select(wait):
                datagram, (_, sender) = ready.data.recvfrom(65_536)
                member, caller = self.ends[ready.data]
                out = self.socket_of(member, None if caller else sender)
                if not {member, caller or sender} & self.cut:
                    under_way.append((time.monotonic() + self.delay, out, datagram, caller or member))
            while under_way and under_way[0][0] <= time.monotonic():
                _, out, datagram, port = under_way.popleft()
                out.sendto(datagram, (LOOPBACK, port))
