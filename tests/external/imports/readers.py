"""Other people's readers of .env files and CSV. Each takes many files, and gives None for one that it refuses."""

import csv
import importlib
import json
import logging
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from samples import Pairs, Table

HERE = Path(__file__).resolve().parent
TOOLS = Path(os.environ.get("CARGO_TARGET_DIR", HERE.parents[2] / "target")).resolve() / "tools" / "imports"
PYTHON_DOTENV = "1.2.5"
NODE_PACKAGES = ["dotenv@18.0.10", "csv-parse@7.0.3"]
COMPOSE = "5.5.1"

Rows = list[list[str]]


def install(name: str, *command: str) -> bool:
    """Runs `command` with the directory as its last argument. `name` has the version, so a new one is installed anew."""
    done = TOOLS / name / "installed"
    if not done.exists():
        TOOLS.mkdir(parents=True, exist_ok=True)
        if not shutil.which(command[0]) or subprocess.call([*command, str(TOOLS / name)]) != 0:
            return False
        done.touch()
    return True


def install_node() -> bool:
    return install("-".join(NODE_PACKAGES), "npm", "install", "--silent", *NODE_PACKAGES, "--prefix")


def install_python_dotenv() -> bool:
    pip = [sys.executable, "-m", "pip", "install", "--quiet", f"python-dotenv=={PYTHON_DOTENV}"]
    return install(f"python-dotenv-{PYTHON_DOTENV}", *pip, "--target")


def install_compose() -> bool:
    create = ["micromamba", "create", "--quiet", "--yes", "--override-channels", "--channel=conda-forge"]
    return install(f"compose-{COMPOSE}", *create, f"docker-compose={COMPOSE}", "--prefix")


def node(files: list[tuple[Path, dict[str, Any] | None]]) -> list[Any]:
    environment = os.environ | {"NODE_PATH": str(TOOLS / "-".join(NODE_PACKAGES) / "node_modules")}
    request = json.dumps(files, default=str)
    output = subprocess.check_output(["node", HERE / "read.cjs"], input=request, env=environment, text=True)
    return list(json.loads(output))


def node_dotenv(paths: list[Path]) -> list[Pairs | None]:
    return node([(path, None) for path in paths])


def python_dotenv(paths: list[Path]) -> list[Pairs | None]:
    sys.path.insert(0, str(TOOLS / f"python-dotenv-{PYTHON_DOTENV}"))
    dotenv = importlib.import_module("dotenv")
    # It warns of a line that it cannot parse, and goes on.
    warnings: list[logging.LogRecord] = []
    logging.getLogger("dotenv.main").addFilter(lambda record: bool(warnings.append(record)))  # type: ignore[func-returns-value]

    def read(path: Path) -> Pairs | None:
        warnings.clear()
        try:
            pairs = dict(dotenv.dotenv_values(path))
        except UnicodeDecodeError:
            return None
        return None if warnings or None in pairs.values() else pairs

    return [read(path) for path in paths]


def compose(paths: list[Path]) -> list[Pairs | None]:
    """One run reads many files, each as the `env_file` of a service, and stops at one that it refuses."""
    found: dict[str, Pairs] = {}
    for start in range(0, len(paths), 100):
        left = {path.stem: {"image": "none", "env_file": str(path)} for path in paths[start : start + 100]}
        directory = paths[start].parent
        # `config` needs no daemon, and is given none.
        environment = {"HOME": str(directory), "DOCKER_HOST": f"unix://{directory}/none"}
        while left:
            done = subprocess.run(
                [TOOLS / f"compose-{COMPOSE}/bin/docker-compose", "--file=-", "config", "--format=json"],
                input=json.dumps({"name": "trial", "services": left}),
                env=environment,
                cwd=directory,
                capture_output=True,
                text=True,
                check=False,
            )
            if done.returncode == 0:
                for name, service in json.loads(done.stdout)["services"].items():
                    # The output is a Compose file again, so each `$` in it is doubled.
                    pairs = service.get("environment", {}).items()
                    found[name] = {key: value and value.replace("$$", "$") for key, value in pairs}
                break
            refused = re.search(r"(\w+)\.env\b", done.stderr)
            if not refused:
                raise RuntimeError(f"docker-compose failed: {done.stderr}")
            del left[refused[1]]
    return [found.get(path.stem) for path in paths]


def python_csv(path: Path, table: Table) -> Rows | None:
    with path.open(encoding="utf-8-sig", newline="") as file:
        try:
            return list(
                csv.reader(file, strict=True, delimiter=table.delimiter, skipinitialspace=table.is_padded)
            )
        except (csv.Error, UnicodeDecodeError):
            return None


def csv_parse(files: list[tuple[Path, Table]]) -> list[Rows | None]:
    # Like Python, it is to keep the quote of `5" disk`, to take any line end, and to leave a row's length to its caller.
    options = {"bom": True, "relax_quotes": True, "relax_column_count": True}
    ends = {"record_delimiter": ["\r\n", "\n", "\r"]}
    return node(
        [
            (path, options | ends | {"delimiter": table.delimiter, "ltrim": table.is_padded})
            for path, table in files
        ]
    )
