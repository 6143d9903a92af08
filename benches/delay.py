"""A line between TUN devices that delays IPv4 packets and loses some, for kernels without netem."""

import collections
import fcntl
import os
import random
import select
import socket
import struct
import time

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
DESTINATION = slice(16, 20)  # of an IPv4 header
PACKET_BYTES_MAX = 2_048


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
