"""The last stage of the Dockerfile, carried out without an engine. The binary under test stands for the build stage."""

import json
import shlex
from dataclasses import dataclass, field
from pathlib import Path

from sandbox import DEPLOY, Container, Failed, Sandbox, require, run

ROOT_CAPABILITIES = ("CHOWN", "DAC_OVERRIDE", "FOWNER")


@dataclass
class Image:
    root: Path
    user: str = "0:0"
    variables: dict[str, str] = field(default_factory=dict)
    entrypoint: list[str] = field(default_factory=list)
    command: list[str] = field(default_factory=list)

    def unpack(self, sandbox: Sandbox) -> Path:
        root = sandbox.new_root()
        run("cp", "--archive", "--no-target-directory", self.root, root)
        return root

    def command_line(self, entrypoint: list[str] | None, arguments: list[str] | None) -> list[str]:
        """Another entry point also drops the image's arguments, in Compose as in Kubernetes."""
        if entrypoint:
            return entrypoint + (arguments or [])
        return self.entrypoint + (arguments or self.command)


def build(sandbox: Sandbox) -> Image:
    text = (DEPLOY / "docker/Dockerfile").read_text().replace("\\\n", " ")
    image = Image(sandbox.new_root())
    builder = Container(sandbox.add_host(), image.root, writable_root=True, capabilities=ROOT_CAPABILITIES)
    for line in text.rpartition("\nFROM ")[2].splitlines()[1:]:
        instruction, _, rest = line.partition(" ")
        match instruction:
            case "" | "#" | "EXPOSE":
                pass
            case "COPY":
                require(rest.endswith(" /usr/local/bin/raftmap"), f"only the binary is copied here: {line}")
            case "RUN":
                sandbox.run(builder, "sh", "-c", rest)
            case "USER":
                image.user = rest
            case "ENV":
                image.variables |= dict(pair.split("=", 1) for pair in shlex.split(rest))
            case "VOLUME":
                raise Failed(
                    "an unnamed volume would hide a forgotten one from the node's check of its storage"
                )
            case "ENTRYPOINT":
                image.entrypoint = json.loads(rest)
            case "CMD":
                image.command = json.loads(rest)
            case _:
                raise Failed(f"this check does not know the instruction: {line}")
    require(image.user.partition(":")[0] not in ("0", "root"), "the image runs as root")
    return image
