"""Prints the licences of the crates that the native module contains on the given target, for a release."""

import json
import subprocess
import sys
from pathlib import Path

NOTICE_PREFIXES = ("licen", "copying", "copyright", "notice", "unlicense")


def cargo(*arguments: str) -> str:
    return subprocess.check_output(["cargo", *arguments, "--locked"], text=True)


def main() -> None:
    target = f"--target={sys.argv[1]}"
    tree = cargo("tree", target, "--package=raftmap-python", "--edges=normal,no-proc-macro", "--prefix=none")
    linked = {tuple(line.split()[:2]) for line in tree.splitlines()}

    # Many crates have the same text, which is then printed once.
    crates_by_text: dict[str, list[str]] = {}
    for crate in json.loads(cargo("metadata", "--format-version=1"))["packages"]:
        if crate["source"] is None or (crate["name"], f"v{crate['version']}") not in linked:
            continue
        title = f"{crate['name']} {crate['version']} ({crate['license']}), source at {crate['repository']}"
        files = sorted(Path(crate["manifest_path"]).parent.iterdir())
        notices = [file for file in files if file.is_file() and file.name.lower().startswith(NOTICE_PREFIXES)]
        for text in [file.read_text() for file in notices] or ["The crate's package has no licence file."]:
            crates_by_text.setdefault(text, []).append(title)

    for text, crates in crates_by_text.items():
        print("=" * 80, *crates, "", text, sep="\n")


if __name__ == "__main__":
    main()
