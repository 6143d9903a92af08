"""What `compare` and `scale` share: three nodes on loopback, and their figures on the page."""

import functools, json, os, re, socket, statistics, subprocess, time
from typing import Any

HERE = os.path.dirname(os.path.realpath(__file__))
DOCS = os.path.join(HERE, "..", "docs", "learn")
PORT = int(os.environ.get("BENCH_PORT", 17800))  # the ports of raftmap and ZooKeeper are among the next 300


def lines(*command):
    """The JSON lines of a command."""
    ended = subprocess.run([str(word) for word in command], capture_output=True, text=True)
    if ended.returncode:
        raise SystemExit(f"{command} ended with {ended.returncode}: {ended.stderr[-2000:]}")
    return [json.loads(line) for line in ended.stdout.splitlines() if line.startswith("{")]


@functools.cache
def bare_keys(binary: str) -> tuple[str, ...]:
    """The flags with which `bench` of any release uses `key-%012d`, as the fills and the other systems do."""
    return ("--prefix=",) if "--prefix" in subprocess.check_output([binary, "bench", "--help"], text=True) else ()


class Processes:
    """Ends what it has started, and only that."""

    def __enter__(self):
        self.all = []
        return self

    def start(self, *command, output=subprocess.DEVNULL):
        self.all.append(subprocess.Popen([str(word) for word in command], stdout=output, stderr=subprocess.DEVNULL))
        return self.all[-1]

    def __exit__(self, *_):
        for process in self.all:
            process.kill()
        for process in self.all:
            process.wait()


class Cluster(Processes):
    """Three nodes with default settings, but for `flags`. Node N speaks the Redis protocol on port PORT + 100 + N."""

    IDS = (1, 2, 3)
    SERVERS = ",".join(f"127.0.0.1:{PORT + id}" for id in IDS)

    def __init__(self, binary: Any, data: Any, *flags: Any) -> None:
        self.binary, self.data, self.flags, self.nodes = binary, data, flags, {}

    def __enter__(self):
        super().__enter__()
        for id in self.IDS:
            self.serve(id)
        # An earlier release may refuse this, because it bootstraps by itself.
        peers = ",".join(f"{id}={address}" for id, address in zip(self.IDS, self.SERVERS.split(",")))
        subprocess.run([str(self.binary), "init", "--peers", peers], capture_output=True)
        time.sleep(1)
        return self

    def listener_flags(self, id):
        return "--redis", f"127.0.0.1:{PORT + 100 + id}"

    def serve(self, id):
        addresses = dict(zip(self.IDS, self.SERVERS.split(",")))
        peers = ",".join(f"{id}={address}" for id, address in addresses.items())
        self.nodes[id] = self.start(self.binary, "serve", "--id", id, "--dir", f"{self.data}/{id}", "--peers", peers,
                                    "--listen", addresses[id], *self.listener_flags(id), *self.flags)

    def command(self, *words):
        keys = bare_keys(self.binary) if words[0] == "bench" else ()
        return [self.binary, *words, *keys, "--json", "--servers", self.SERVERS]

    def ask(self, *words):
        return lines(*self.command(*words))[-1]

    def leader(self) -> Any:
        """Waits until all members respond and one leads, and returns its id."""
        for _ in range(300):
            told = subprocess.run([str(word) for word in self.command("status")], capture_output=True, text=True).stdout
            status = json.loads(told or "{}")
            if status.get("leader") and all(node["reachable"] for node in status["nodes"]):
                return status["leader"]
            time.sleep(0.1)
        raise SystemExit(f"the members of {self.binary} have no leader")


class LoneNode(Cluster):
    """A cluster of one member, which does as much as an unreplicated Redis."""

    IDS: Any = (1,)
    SERVERS = f"127.0.0.1:{PORT + 1}"


def etcd_member(id, data, clients, peers):
    """The command of one member, given the URLs of all by id."""
    cluster = ",".join(f"n{id}={url}" for id, url in peers.items())
    return ["etcd", "--name", f"n{id}", "--data-dir", f"{data}/{id}", "--initial-cluster", cluster,
            "--quota-backend-bytes", "8000000000", "--listen-client-urls", clients[id], "--advertise-client-urls", clients[id],
            "--listen-peer-urls", peers[id], "--initial-advertise-peer-urls", peers[id]]


class Redis:
    """As much of a client as loads need."""

    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.replies = self.socket.makefile("rb")

    def ask(self, *commands):
        """The first line of each reply."""
        self.socket.sendall(b"".join(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)
                                     for words in commands))
        return [self.reply() for _ in commands]

    def reply(self):
        line = self.replies.readline().strip()
        if line[:1] == b"$" and line != b"$-1":
            self.replies.read(int(line[1:]) + 2)
        for _ in range(int(line[1:]) if line[:1] == b"*" else 0):
            self.reply()
        return line


def noise(length: int) -> bytes:
    """A value that does not compress, and needs no escape in JSON."""
    return os.urandom(length // 2 + 1).hex().encode()[:length]


def spread(values, digits=2):
    """The median, with the least and the greatest."""
    return "{1:,.{0}f} ({2:,.{0}f} to {3:,.{0}f})".format(digits, statistics.median(values), min(values), max(values))


def rewrite(page, script, change):
    """Replaces what this script made on a page, if the page has a place for it, with `change` of it."""
    begin, end = f"<!-- made by benches/{script} -->\n", "<!-- until here -->\n"
    before, *places = open(page, encoding="utf-8").read().split(begin)
    for place in places:
        old, after = place.split(end, 1)
        before += begin + change(old) + end + after
    if places:
        open(page, "w", encoding="utf-8").write(before)
    return bool(places)


def row_name(row):
    """What identifies a row from run to run: its words without the figures, and without the verdict in the last cell."""
    return re.sub(r"[^A-Za-z|]", "", row.rsplit("|", 2)[0])


def excerpt(old, text):
    """The rows of the new `text` that the `old` excerpt quotes. What is no table is quoted whole."""
    if not old.startswith("|"):
        return text
    rows = {row_name(row): row for row in text.splitlines() if row.startswith("|")}
    gone = [row for row in old.splitlines() if row_name(row) not in rows]
    if gone:
        raise SystemExit(f"docs/learn/benchmarks.md quotes a row that was not measured; correct or remove it: {gone[0]}")
    return "".join(rows[row_name(row)] + "\n" for row in old.splitlines())


def publish(script, text):
    """Puts it into benches/README.md, in the place of what this script made before, and renews the rows that the manual quotes."""
    if not rewrite(os.path.join(HERE, "README.md"), script, lambda _: text):
        raise SystemExit(f"benches/README.md has no place that is marked `made by benches/{script}`")
    rewrite(os.path.join(DOCS, "benchmarks.md"), script, lambda old: excerpt(old, text))
