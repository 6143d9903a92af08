"""The units: installed as the manual says, verified by systemd-analyze, and their commands run on three hosts."""

import configparser
import shlex
import signal
import socket
from dataclasses import replace
from functools import partial
from pathlib import Path

from image import ROOT_CAPABILITIES
from sandbox import (
    DEADLINE_SECONDS,
    ROOT,
    Container,
    Failed,
    Mount,
    Process,
    Sandbox,
    manual,
    passed,
    require,
    run,
)
from workload import Workload

IDS = (1, 2, 3)
UNITS = ("raftmap.service", "raftmap-backup.service", "raftmap-backup.timer")
BACKUPS_KEPT = 7


class Machine:
    def __init__(self, sandbox: Sandbox, node: int, secret: Path) -> None:
        """Installs a member, by the manual."""
        self.sandbox, self.name = sandbox, f"node-{node}"
        self.root = sandbox.new_root()
        (self.root / "etc/systemd/system").mkdir(parents=True)
        (self.root / "etc/passwd").write_text("root:x:0:0::/:/bin/sh\n")
        (self.root / "etc/group").write_text("root:x:0:\n")
        self.programs = Mount(sandbox.directory(f"{self.name}/bin"), "/usr/local/bin")
        self.base = Container(sandbox.add_host(), self.root, mounts=[self.programs])
        mounts = [
            replace(self.programs, writable=True),
            Mount(ROOT / "examples", "/clone/examples"),
            Mount(secret, "/clone/secret"),
            Mount(sandbox.binary, "/clone/target/release/raftmap"),
        ]
        self.admin = replace(self.base, mounts=mounts, writable_root=True, capabilities=ROOT_CAPABILITIES)
        script = manual("examples/deploy/systemd/README.md", "Install a member")
        sandbox.run(self.admin, "sh", "-ec", f"cd /clone\n{script}")
        own = f"s/^RAFTMAP_ID=1/RAFTMAP_ID={node}/; /^RAFTMAP_ADVERTISE=/s/node-1/{self.name}/"
        sandbox.run(self.admin, "sed", "-i", own, "/etc/raftmap/raftmap.env")

    def unit(self, name: str) -> configparser.SectionProxy:
        parser = configparser.ConfigParser(interpolation=None, delimiters=["="])
        parser.read(self.root / "etc/systemd/system" / name)
        return parser["Service"]

    def service(self, name: str) -> tuple[Container, list[str]]:
        """A service's surroundings and command line. As under ProtectSystem=strict, only its state is writable."""
        unit = self.unit(name)
        user, group = (int(self.sandbox.run(self.base, "id", flag, unit["User"])) for flag in ("-u", "-g"))
        state = f"var/lib/{unit['StateDirectory']}"
        run("install", "-d", f"-o{user}", f"-g{group}", f"-m{unit['StateDirectoryMode']}", self.root / state)
        lines = (self.root / unit["EnvironmentFile"].lstrip("/")).read_text().splitlines()
        variables = dict(line.split("=", 1) for line in lines if line and not line.startswith("#"))
        mounts = [self.programs, Mount(self.root / state, f"/{state}", writable=True)]
        container = replace(self.base, user=user, groups=[group], variables=variables, mounts=mounts)
        return container, shlex.split(unit["ExecStart"])

    def start(self) -> Process:
        """Returns when `systemctl start` would: at READY=1."""
        require(self.unit("raftmap.service")["Type"] == "notify", "the service is not of Type=notify")
        container, command = self.service("raftmap.service")
        path = self.root / "notify"
        path.unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.bind(str(path))
            path.chmod(0o666)
            manager.settimeout(1)
            container = replace(container, variables={**container.variables, "NOTIFY_SOCKET": "/notify"})
            process = self.sandbox.start(container, command, self.name)
            for _ in range(DEADLINE_SECONDS):
                try:
                    if b"READY=1" in manager.recv(4096).splitlines():
                        return process
                except TimeoutError:
                    require(process.exit_code() is None, f"{self.name} exited with {process.exit_code()}")
        raise Failed(f"{self.name} did not send READY=1")


def check(sandbox: Sandbox) -> None:
    print(run("systemd-analyze", "--version").splitlines()[0])
    secrets = create_certificates(sandbox)
    machines = [Machine(sandbox, node, secrets / "cluster") for node in IDS]
    sandbox.publish({machine.name: machine.base.host.address for machine in machines})
    verify_units(machines[0])

    processes = [machine.start() for machine in machines]
    members = [f"{machine.name}:7001" for machine in machines]
    variables = {"RAFTMAP_SERVERS": ",".join(members), "RAFTMAP_IDENTITY": "/operator"}
    mounts = [Mount(secrets / "operator", "/operator")]
    operator = Container(sandbox.add_host(), sandbox.new_root(), variables=variables, mounts=mounts)
    workload = Workload(partial(sandbox.attempt, operator, "raftmap"), members)
    require(workload.raftmap("status", "--ready").returncode == 1, "the members do not wait for init")
    peers = ",".join(f"{node}={member}" for node, member in zip(IDS, members, strict=True))
    sandbox.run(operator, "raftmap", "init", "--peers", peers)
    passed(f"each member reports its start without a quorum; after init, {workload.verify()}")

    processes[0].stop(signal.SIGKILL)
    require([process.stop() for process in processes[1:]] == [0, 0], "SIGTERM is not a clean stop")
    processes = [machine.start() for machine in machines]
    passed(f"all members restarted: {workload.verify()}")

    check_backups(machines[0], workload, processes)
    check_no_restart_loop(machines[0])


def create_certificates(sandbox: Sandbox) -> Path:
    """Creates the secret, which the members get, and certificates, of which the operator uses one."""
    secrets = sandbox.directory("secrets")
    mounts = [Mount(secrets, "/secrets", writable=True)]
    workstation = Container(sandbox.add_host(), sandbox.new_root(), mounts=mounts)
    sandbox.run(workstation, "sh", "-ec", manual("docs/operations/certificates.md", "Issue certificates"))
    return secrets


def verify_units(machine: Machine) -> None:
    paths = (f"/etc/systemd/system/{unit}" for unit in UNITS)
    done = machine.sandbox.attempt(machine.admin, "systemd-analyze", "verify", "--man=no", *paths)
    # A misspelt setting is only a warning.
    said = [line for line in (done.stdout + done.stderr).splitlines() if "raftmap" in line]
    require(done.returncode == 0 and not said, f"systemd-analyze verify: {done.stdout}{done.stderr}")
    passed("systemd-analyze verify has no complaint")


def check_backups(machine: Machine, workload: Workload, members: list[Process]) -> None:
    sandbox, (container, command) = machine.sandbox, machine.service("raftmap-backup.service")
    state = container.mounts[-1]
    old = [f"raftmap-2020010{day}T000000Z.backup" for day in range(1, 10)]
    foreign = "raftmap-before-upgrade.backup"

    def listing() -> list[str]:
        return sorted(path.name for path in state.source.iterdir())

    for name in (*old, f"{old[0]}.part-1", foreign):
        (state.source / name).touch()
    sandbox.run(container, *command)
    *kept, new, last = listing()
    require((kept, last) == (old[1 - BACKUPS_KEPT :], foreign), f"the wrong files are left: {listing()}")
    exported = sandbox.run(container, "raftmap", "export", "--from", f"{state.target}/{new}")
    require(all(f'"{key}"' in exported for key in workload.acknowledged), f"{new} lacks a write")
    passed(f"{new} has every write, and the newest {BACKUPS_KEPT} backups are kept")

    for member in members:
        member.stop()
    (state.source / old[0]).touch()
    before = listing()
    require(sandbox.attempt(container, *command).returncode != 0, "a backup of a stopped cluster succeeded")
    require(listing() == before, f"a failed backup changed the files: {listing()}")
    passed("a failed backup fails the unit, and deletes none")


def check_no_restart_loop(machine: Machine) -> None:
    container, command = machine.service("raftmap.service")
    mistyped = replace(container, variables={**container.variables, "RAFTMAP_ID": "one"})
    code = machine.sandbox.attempt(mistyped, *command).returncode
    final = machine.unit("raftmap.service").get("RestartPreventExitStatus", "").split()
    require(
        str(code) in final, f"an invalid configuration exits with {code}, and would be restarted for ever"
    )
    passed("an invalid configuration is not restarted")
