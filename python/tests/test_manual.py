"""Runs the Python examples of the manual and of the README, as a reader would who pastes them in order."""

import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from conftest import free_ports

import raftmap

REPOSITORY = Path(__file__).parents[2]


@pytest.fixture
def run_examples(tmp_path, monkeypatch):
    """A function that runs a page's `python` blocks in an empty directory, and returns their variables."""
    monkeypatch.chdir(tmp_path)
    ports = dict(zip(["7001", "7002", "7003"], map(str, free_ports(3)), strict=True))
    variables = {"__name__": "manual", "__file__": __file__}

    def run(page):
        text = re.sub(r"\b700[123]\b", lambda port: ports[port[0]], (REPOSITORY / page).read_text("utf-8"))
        blocks = list(re.finditer(r"^```python\n(.*?)^```$", text, re.MULTILINE | re.DOTALL))
        assert len(blocks) == text.count("```python") > 0

        for block in blocks:
            # The empty lines give a traceback the page's own line numbers.
            code = "\n" * text.count("\n", 0, block.start(1)) + block[1]
            exec(compile(code, REPOSITORY / page, "exec"), variables)  # noqa: S102 - The page is the test.
        return variables

    yield run
    for value in [*variables.values(), *variables.get("running", [])]:
        if isinstance(value, raftmap.Map):
            value.close()


def test_the_examples_of_the_manual_run(run_examples, tmp_path, capsys):
    variables = run_examples("docs/use/python.md")

    assert capsys.readouterr().out == "user/ada admin\n"
    assert (tmp_path / "map.backup").is_file()
    assert variables["running"][2]["leader"] == "ada"


def test_the_example_of_the_readme_runs(run_examples):
    assert run_examples("README.md")["m"]["user/ada"] == {"role": "admin"}


def test_the_example_of_a_queue_runs(run_examples, capsys):
    assert run_examples("docs/use/queues.md")["orders"].counts() == (0, 0, 0)
    assert capsys.readouterr().out == "{'item': 'tea'} 1\n"


def test_the_example_of_a_growing_map_runs_on_three_machines(tmp_path):
    page = (REPOSITORY / "docs/use/growing.md").read_text("utf-8")
    [example] = re.findall(r"^```python\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    for number, port in enumerate(free_ports(3), 1):
        example = example.replace(f"db-{number}:7001", f"127.0.0.1:{port}")
    # Each process stays until all have answered.
    program = f"{example}print(m['color'], flush=True)\ninput()\n"

    with raftmap.open(tmp_path / "1/data/map") as m:
        m["color"] = "green"
    new_secret = ["cert", "new-cluster", "--for-dir", "1/data/map", "--out", "secret"]
    modules = {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
    subprocess.run(
        [sys.executable, "-m", "raftmap", *new_secret], cwd=tmp_path, env=os.environ | modules, check=True
    )

    with ExitStack() as stack:
        members = []
        for machine in "123":
            shutil.copytree(tmp_path / "secret", tmp_path / machine / "secret")
            member = subprocess.Popen(
                [sys.executable, "-c", program],
                cwd=tmp_path / machine,
                env=os.environ | modules | {"MEMBER_ID": machine},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            members.append(stack.enter_context(member))
            stack.callback(member.kill)
        assert [member.stdout.readline() for member in members] == ["green\n"] * 3
