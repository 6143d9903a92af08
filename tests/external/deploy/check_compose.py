"""The Compose file: loaded by docker-compose, and its services run as the manual says, without an engine."""

import json
import os
import shlex
import subprocess
import urllib.request
from functools import partial
from pathlib import Path
from typing import Any

import image
from sandbox import (
    DEPLOY,
    Container,
    Failed,
    Mount,
    Process,
    Sandbox,
    attempt,
    manual,
    output,
    passed,
    require,
    run,
    wait_until,
)
from workload import Workload


class Project:
    def __init__(self, sandbox: Sandbox, services: dict[str, Any]) -> None:
        self.sandbox, self.services = sandbox, services
        self.image = image.build(sandbox)
        self.members = [name for name, service in services.items() if not service.get("profiles")]
        self.running: dict[str, tuple[Container, Process]] = {}
        self.tools = {name: self.container(name) for name in services if name not in self.members}

    def volume(self, name: str, target: str) -> Path:
        """A new volume belongs to root, unless the image has a directory at its place."""
        path = self.sandbox.directory(f"volumes/{name}")
        template = self.image.root / target.lstrip("/")
        if template.exists() and not any(path.iterdir()):
            run("cp", "--archive", "--no-target-directory", template, path)
        return path

    def container(self, name: str) -> Container:
        service = self.services[name]
        user, group = map(int, service.get("user", self.image.user).split(":"))
        mounts = [
            Mount(
                self.volume(volume["source"], volume["target"]), volume["target"], not volume.get("read_only")
            )
            for volume in service.get("volumes", [])
        ]
        for target in service.get("tmpfs", []):
            mounts.append(Mount(self.sandbox.new_root() / "tmp", target, writable=True))
        return Container(
            self.sandbox.add_host(),
            self.image.unpack(self.sandbox),
            user,
            [group],
            self.image.variables | service.get("environment", {}),
            mounts,
            writable_root=not service.get("read_only"),
            capabilities=service.get("cap_add", []),
        )

    def command_line(self, name: str, *arguments: str) -> list[str]:
        service = self.services[name]
        line = self.image.command_line(service.get("entrypoint"), list(arguments) or service.get("command"))
        # `config` prints a file that can be loaded again, so it keeps this escape.
        return [word.replace("$$", "$") for word in line]

    def run(self, name: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        return self.sandbox.attempt(self.tools[name], *self.command_line(name, *arguments))

    def up(self) -> None:
        containers = {name: self.container(name) for name in self.members}
        self.sandbox.publish({name: container.host.address for name, container in containers.items()})
        for name, container in containers.items():
            self.running[name] = container, self.sandbox.start(container, self.command_line(name), name)
        wait_until("every published port answers", lambda: all(map(self._answers, self.members)))

    def down(self) -> None:
        for name in self.members:
            container, process = self.running.pop(name)
            require(process.stop() == 0, f"{name} did not stop cleanly")
            self.sandbox.remove_host(container.host)

    def is_healthy(self, name: str) -> bool:
        _, *command = self.services[name]["healthcheck"]["test"]
        return self.sandbox.attempt(self.running[name][0], *command).returncode == 0

    def _answers(self, name: str) -> bool:
        container, process = self.running[name]
        require(process.exit_code() is None, f"{name} exited with {process.exit_code()}")
        port = self.services[name]["ports"][0]["target"]
        try:
            with urllib.request.urlopen(f"http://{container.host.address}:{port}/livez", timeout=5):
                return True
        except OSError:
            return False


def check(sandbox: Sandbox) -> None:
    os.environ["DOCKER_HOST"] = f"unix://{sandbox.folder}/no-engine"
    print(run("docker-compose", "version").strip())
    loaded = attempt("docker-compose", "--profile", "*", "config", "--format", "json", cwd=DEPLOY / "docker")
    project = Project(sandbox, json.loads(output(loaded))["services"])
    require(not loaded.stderr, f"docker-compose config warns: {loaded.stderr}")
    require(len(project.members) == 3, f"`up` starts other services than three members: {project.members}")
    passed("docker-compose config has no complaint")

    follow_manual(project)
    wait_until("all members are healthy", lambda: all(map(project.is_healthy, project.members)))
    workload = Workload(partial(project.run, "client"), [f"{name}:7001" for name in project.members])
    passed(f"the manual's commands start a healthy cluster: {workload.verify()}")

    mounts = [mount for container, _ in project.running.values() for mount in container.mounts]
    keys = {key for mount in mounts for key in mount.source.rglob("*key.pem")}
    require([key.name for key in keys] == ["ca-key.pem"], f"the members hold the keys {keys}")
    passed("the members hold the one secret, and no other key")

    pipe = "raftmap backup --out - | raftmap backup --check -"
    sandbox.run(project.tools["client"], "bash", "-o", "pipefail", "-c", pipe)
    passed("the client can send a backup to its standard output")

    project.down()
    output(project.run("secret"))
    project.up()
    passed(f"after down, the service `secret` again, and up at new addresses: {workload.verify()}")


def follow_manual(project: Project) -> None:
    for line in manual("examples/deploy/docker/README.md", "Three members with Compose").splitlines():
        match shlex.split(line, comments=True):
            case ["cd", "examples/deploy/docker"]:
                pass
            case ["docker", "compose", "run", "--rm", service, *arguments] if service in project.tools:
                output(project.run(service, *arguments))
            case ["docker", "compose", "up", "--detach"]:
                project.up()
                require(not any(map(project.is_healthy, project.members)), "a member is healthy before init")
            case _:
                raise Failed(f"this check does not know the manual's command: {line}")
