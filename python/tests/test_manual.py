"""Runs the Python examples of the manual and of the README, as a reader would who pastes them in order."""

import re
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
