"""Three servers of Debian's ZooKeeper on loopback, with its default settings: each write is synced."""

import contextlib
import socket
import time
from pathlib import Path

from common import PORT, Processes

JAR = "/usr/share/java/zookeeper.jar"
IDS = (1, 2, 3)
CLIENT_PORT, PEER_PORT, ELECTION_PORT = PORT + 200, PORT + 210, PORT + 220
LEADER_WAIT_SECONDS = 90


def start(servers: Processes, data: str) -> None:
    members = [f"server.{id}=127.0.0.1:{PEER_PORT + id}:{ELECTION_PORT + id}" for id in IDS]
    shared = ["tickTime=2000", "initLimit=10", "syncLimit=5", "admin.enableServer=false", *members]
    for id in IDS:
        home = Path(data, str(id))
        own = [f"dataDir={home}", "clientPortAddress=127.0.0.1", f"clientPort={CLIENT_PORT + id}"]
        home.mkdir(parents=True)
        (home / "myid").write_text(f"{id}\n")
        (home / "zoo.cfg").write_text("\n".join(shared + own) + "\n")
        servers.start(
            "java", "-cp", JAR, "org.apache.zookeeper.server.quorum.QuorumPeerMain", home / "zoo.cfg"
        )


def report(id: int) -> bytes:
    """What a server says of itself; nothing while it starts."""
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", CLIENT_PORT + id), 5) as server:
        server.sendall(b"srvr")
        return server.makefile("rb").read()
    return b""


def leader() -> str:
    """The leader's address for clients, once both others follow it."""
    end = time.monotonic() + LEADER_WAIT_SECONDS
    while time.monotonic() < end:
        reports = {id: report(id) for id in IDS}
        leaders = [id for id in IDS if b"Mode: leader" in reports[id]]
        if leaders and all(b"Mode: " in text for text in reports.values()):
            return f"127.0.0.1:{CLIENT_PORT + leaders[0]}"
        time.sleep(0.2)
    raise SystemExit(f"ZooKeeper has no leader with two followers after {LEADER_WAIT_SECONDS} s")
