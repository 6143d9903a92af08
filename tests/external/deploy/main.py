"""Runs one part of the checks. tests/external/deploy/run starts this as the first process of new namespaces."""

import os
import sys
import tempfile
from pathlib import Path

import check_compose
import check_kubernetes
import check_systemd
from sandbox import Failed, Sandbox

PARTS = {"systemd": check_systemd.check, "compose": check_compose.check, "kubernetes": check_kubernetes.check}
LOG_LINES = 8


def main() -> int:
    if os.getpid() != 1:
        sys.exit("this changes the network and the mounts: start it with tests/external/deploy/run")
    binary, part = sys.argv[1:]
    # The caller's variables must not configure a node, or lead a tool to a real cluster or engine.
    path = os.environ["PATH"]
    os.environ.clear()
    os.umask(0o022)
    with tempfile.TemporaryDirectory(prefix="raftmap-deploy-", ignore_cleanup_errors=True) as folder:
        os.environ.update(PATH=path, HOME=folder)
        sandbox = Sandbox(Path(folder), Path(binary))
        try:
            PARTS[part](sandbox)
        except Failed as failure:
            for log in sorted(sandbox.logs.iterdir()):
                lines = log.read_text(errors="replace").splitlines()[-LOG_LINES:]
                print(f"--- {log.name}", *lines, sep="\n")
            print(f"{part}: {failure}")
            return 1
        finally:
            sandbox.kill_all()
    return 0


if __name__ == "__main__":
    sys.exit(main())
