"""Scripts on one key. `redis-benchmark` has one server and ends at the first error, so this load is our own."""

import hashlib
import select
import socket
import time
from collections.abc import Sequence
from contextlib import ExitStack

from common import Redis

CLIENTS = 48
KEY = b"hot"
# A rate limiter's.
SCRIPT = (
    b"local n = redis.call('incr', KEYS[1]) if n == 1 then redis.call('expire', KEYS[1], 600) end return n"
)
SILENCE_SECONDS_MAX = 10


def run(ports: Sequence[int], seconds: float) -> dict[str, float]:
    """The clients are spread over the ports, and each has one call under way. A failure is an error reply."""
    for port in ports:
        Redis(port).ask([b"SCRIPT", b"LOAD", SCRIPT], [b"DEL", KEY])
    arguments = [b"EVALSHA", hashlib.sha1(SCRIPT).hexdigest().encode(), b"1", KEY]
    call = b"*%d\r\n" % len(arguments) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in arguments)
    counts, failures = [], 0
    with ExitStack() as stack:
        poll, clients = stack.enter_context(select.epoll()), {}
        for number in range(CLIENTS):
            client = stack.enter_context(socket.create_connection(("127.0.0.1", ports[number % len(ports)])))
            clients[client.fileno()] = client
            poll.register(client, select.EPOLLIN)
        begun = time.monotonic()
        for client in clients.values():
            client.sendall(call)
        while clients:
            ready, is_over = poll.poll(SILENCE_SECONDS_MAX), time.monotonic() > begun + seconds
            if not ready:
                raise SystemExit(f"{len(clients)} scripts got no reply")
            for descriptor, _ in ready:
                reply = clients[descriptor].recv(1024)
                if not reply.endswith(b"\r\n"):
                    raise SystemExit(f"a script got half a reply: {reply!r}")
                if reply.startswith(b":"):
                    counts.append(reply)
                else:
                    failures += 1
                if is_over:
                    poll.unregister(clients.pop(descriptor))
                else:
                    clients[descriptor].sendall(call)
        took = time.monotonic() - begun
    if len(set(counts)) < len(counts):
        raise SystemExit("two scripts returned the same count")
    return {"ops_per_s": len(counts) / took, "failures": failures}
