"""Delay lines for kernels without netem: one between TUN devices that also loses packets, and one for UDP."""

import collections
import fcntl
import os
import random
import select
import socket
import struct
import time
from collections.abc import Callable

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
DESTINATION = slice(16, 20)  # of an IPv4 header
PACKET_BYTES_MAX = 2_048
DATAGRAM_BYTES_MAX, SOCKET_BUFFER_BYTES = 65_536, 4 << 20


def device(name: str) -> int:
    """Creates a TUN device, which lasts until the descriptor is closed."""
    descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
    return descriptor


def carry(devices: dict[str, int], seconds: float, loss: float) -> None:
    """Hands each packet to the device of its destination `seconds` later, in order. Never returns."""
    by_address = {socket.inet_aton(address): descriptor for address, descriptor in devices.items()}
    under_way = collections.deque[tuple[float, int, bytes]]()
    while True:
        wait = max(0.0, under_way[0][0] - time.monotonic()) if under_way else None
        for source in select.select(devices.values(), [], [], wait)[0]:
            packet = os.read(source, PACKET_BYTES_MAX)
            target = by_address.get(packet[DESTINATION])
            if target is not None and random.random() >= loss:
                under_way.append((time.monotonic() + seconds, target, packet))
        while under_way and under_way[0][0] <= time.monotonic():
            _, target, packet = under_way.popleft()
            os.write(target, packet)


def relay(
    front: socket.socket, target: tuple[str, int], seconds: float, carried: Callable[[int], None]
) -> None:
    """Passes datagrams between those who send to `front` and `target`, each `seconds` later. Never returns.

    `carried` is told the length of each. Unlike `carry`, this needs no privileges.
    """
    backs, sources = dict[tuple[str, int], socket.socket](), dict[socket.socket, tuple[str, int]]()
    under_way = collections.deque[tuple[float, socket.socket, bytes, tuple[str, int]]]()
    front.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SOCKET_BUFFER_BYTES)
    while True:
        wait = max(0.0, under_way[0][0] - time.monotonic()) if under_way else None
        for ready in select.select([front, *sources], [], [], wait)[0]:
            datagram, source = ready.recvfrom(DATAGRAM_BYTES_MAX)
            if ready is front and source not in backs:
                backs[source] = socket.socket(type=socket.SOCK_DGRAM)
                backs[source].setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SOCKET_BUFFER_BYTES)
                backs[source].bind((target[0], 0))
                sources[backs[source]] = source
            via, to = (backs[source], target) if ready is front else (front, sources[ready])
            under_way.append((time.monotonic() + seconds, via, datagram, to))
        while under_way and under_way[0][0] <= time.monotonic():
            _, via, datagram, to = under_way.popleft()
            carried(via.sendto(datagram, to))
