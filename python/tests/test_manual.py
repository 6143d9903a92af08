"""Runs the Python examples of the manual and of the README, as a reader would who pastes them in order."""

import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path
from textwrap import dedent

import pytest
from conftest import free_ports

import raftmap

REPOSITORY = Path(__file__).parents[2]
ENVIRONMENT = os.environ | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}


@pytest.fixture
def run_examples(tmp_path, monkeypatch):
    """A function that runs a page's `python` blocks in an empty directory, and returns their variables."""
    monkeypatch.chdir(tmp_path)
    variables = {"__name__": "manual", "__file__": __file__}

    def run(page):
        text = (REPOSITORY / page).read_text("utf-8")
        blocks = list(re.finditer(r"^```python\n(.*?)^```$", text, re.MULTILINE | re.DOTALL))
        assert len(blocks) == text.count("```python") > 0

        for block in blocks:
            # The empty lines give a traceback the page's own line numbers.
            code = "\n" * text.count("\n", 0, block.start(1)) + block[1]
            exec(compile(code, REPOSITORY / page, "exec"), variables)  # noqa: S102 - The page is the test.
        return variables

    yield run
    for value in variables.values():
        if isinstance(value, raftmap.Map):
            value.close()


def test_the_examples_of_the_manual_run(run_examples, tmp_path, capsys):
    variables = run_examples("docs/use/python.md")

    assert capsys.readouterr().out == "user/ada admin\n"
    assert (tmp_path / "map.backup").is_file()
    assert variables["m"]["greeting"] == "hello"


def test_the_example_of_the_readme_runs(run_examples):
    assert run_examples("README.md")["m"]["user/ada"] == {"role": "admin"}


def test_the_example_of_a_queue_runs(run_examples, capsys):
    assert run_examples("docs/use/queues.md")["orders"].counts() == (0, 0, 0)
    assert capsys.readouterr().out == "{'item': 'tea'} 1\n"


def with_ports(page, ports):
    """The page's text, with loopback addresses in place of its three machines."""
    text = (REPOSITORY / page).read_text("utf-8")
    for number, port in enumerate(ports, 1):
        text = text.replace(f"db-{number}:7001", f"127.0.0.1:{port}")
    return text


def blocks_in(text, language):
    return [dedent(block) for block in re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)]


def run_command(line, directory):
    subprocess.run([sys.executable, "-m", *line.split()], cwd=directory, env=ENVIRONMENT, check=True)


@contextmanager
def three_machines(directory, example, expression):
    """Runs the example on each machine, with a copy of `secret`. Each process then prints the expression."""
    # Each process stays until all have answered.
    program = f"{example}print({expression}, flush=True)\ninput()\n"
    with ExitStack() as stack:
        members = []
        for machine in "123":
            shutil.copytree(directory / "secret", directory / machine / "secret")
            member = subprocess.Popen(
                [sys.executable, "-c", program],
                cwd=directory / machine,
                env=ENVIRONMENT | {"MEMBER_ID": machine},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            members.append(stack.enter_context(member))
            stack.callback(member.kill)
        yield members


def test_the_examples_of_a_new_cluster_and_its_client_run_on_three_machines(tmp_path):
    ports = free_ports(3)
    page = with_ports("docs/use/python-cluster.md", ports)
    [example] = blocks_in(page, "python")
    new_secret, init = blocks_in(page, "sh")
    [client] = blocks_in(with_ports("docs/use/clients.md", ports), "python")

    run_command(new_secret, tmp_path)
    run_command("raftmap cert client --cluster secret --name app --out certificates/app", tmp_path)
    with three_machines(tmp_path, example, "m.incr('starts')") as members:
        run_command(init, tmp_path)
        assert sorted(member.stdout.readline() for member in members) == ["1\n", "2\n", "3\n"]

        program = f"{client}print(m['greeting'], m['starts'])"
        seen = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, env=ENVIRONMENT)
        assert seen == b"hello 3\n"


def test_the_example_of_a_growing_map_runs_on_three_machines(tmp_path):
    [example] = blocks_in(with_ports("docs/use/growing.md", free_ports(3)), "python")
    with raftmap.open(tmp_path / "1/data/map") as m:
        m["color"] = "green"

    run_command("raftmap cert new-cluster --for-dir 1/data/map --out secret", tmp_path)
    with three_machines(tmp_path, example, "m['color']") as members:
        assert [member.stdout.readline() for member in members] == ["green\n"] * 3
