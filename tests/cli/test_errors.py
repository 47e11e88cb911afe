"""Exit codes and the error format: text or one line of JSON on stderr, nothing on stdout."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from infctl.cli.errors import EXIT_CODES
from tests.support.processes.command import Run

DOCS = Path(__file__).parents[2] / "docs"


@pytest.mark.parametrize(
    ("words", "code", "first", "hint"),
    [
        (["gte"], 2, "No such command 'gte'. Did you mean 'get'?", "infctl --help"),
        (["list", "nodes"], 2, "No such command 'list'. Did you mean 'get'?", "infctl --help"),
        (["get"], 2, "Missing argument", "infctl get --help"),
        (["get", "grops"], 2, "unknown kind 'grops'", "did you mean groups?"),
        (["get", "nodes", "-o", "xml"], 2, "Invalid value for '-o'", "infctl get --help"),
        (["get", "nodes,grops"], 2, "unknown kind 'grops'", "did you mean groups?"),
        (["get", "nodes,groups", "a"], 2, "use KIND/NAME to name objects", "infctl get group/a node/n1"),
        (["get", "group/"], 2, "'group/' is not an address", "use group/NAME"),
        (["get", "node/n11"], 5, "node/n11 not found", "did you mean node/n1?"),
        (["get", "groups", "--for", "group/a"], 2, "--for applies only to events", "infctl get events --for group/a"),
        (["config", "use"], 2, "No such command 'use'. Did you mean 'use-context'?", "infctl config --help"),
        (["config", "use-context", "nope"], 2, "no context 'nope'", "known contexts: none"),
        (["config", "current-context"], 5, "no current context is set", "infctl config use-context NAME"),
        (["config", "view", "-o", "xml"], 2, "unknown output format 'xml'", "one of: toml"),
        (["get", "group/b"], 5, "group/b not found", "infctl get groups"),
        (["get", "group", "nwe"], 5, "group/nwe not found", "did you mean group/new?"),
        (["get", "nodes", "--context", "nope"], 2, "no context 'nope'", "known contexts: none"),
        (["apply", "-f", "absent.yaml"], 2, "absent.yaml: no such file", ""),
        (["demo", "--fault", "flood"], 2, "unknown fault 'flood'", "one of: kill-rank"),
        (["demo", "--tokens", "100"], 2, "--at must be between 1 and 99", ""),
        (["demo", "--engine", "vllm"], 2, "unknown engine 'vllm'", "one of: sim, sglang"),
        (["help", "exit-code"], 2, "unknown topic or command 'exit-code'", "did you mean exit-codes?"),
        (["completion", "csh"], 2, "unsupported shell 'csh'", "one of: bash, zsh, fish"),
    ],
)
def test_error_format(infctl: Run, words: list[str], code: int, first: str, hint: str) -> None:
    process = infctl(*words)
    assert process.returncode == code, process.stderr
    assert process.stdout == ""
    lines = process.stderr.splitlines()
    error_lines = [line for line in lines if line.startswith("error: ")]
    assert len(error_lines) == 1
    assert error_lines[0].startswith(f"error: {first}")
    assert any(re.fullmatch(r"  reason: [A-Z][A-Za-z]+", line) for line in lines)
    assert not hint or any(line.startswith("  hint: ") and hint in line for line in lines)


def test_json_error_is_one_line(infctl: Run) -> None:
    process = infctl("get", "group/b", "-o", "json")
    assert (process.returncode, process.stdout) == (5, "")
    (line,) = process.stderr.splitlines()
    assert json.loads(line) == {
        "error": {"reason": "NotFound", "message": "group/b not found", "hint": "infctl get groups", "exitCode": 5}
    }


def test_an_unreachable_store_is_3(infctl: Run) -> None:
    process = infctl("get", "nodes", "--endpoints", "127.0.0.1:1")
    assert (process.returncode, process.stdout) == (3, "")
    assert "StoreUnavailable" in process.stderr


def test_missing_cluster_gives_a_hint(infctl: Run) -> None:
    process = infctl("get", "nodes", INFCTL_ENDPOINTS="")
    assert process.returncode == 2
    assert "reason: NoCluster" in process.stderr
    assert "infctl dev up" in process.stderr


@pytest.mark.cold_start
@pytest.mark.parametrize("words", [["--help"], ["version"], ["help", "exit-codes"], ["completion", "bash"]])
def test_a_broken_pipe_is_141_and_silent(words: list[str]) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    try:
        argv = [sys.executable, "-m", "infctl.cli.entry", *words]
        process = subprocess.run(argv, stdout=writer, stderr=subprocess.PIPE, timeout=30)
    finally:
        os.close(writer)
    assert (process.returncode, process.stderr) == (141, b"")


@pytest.mark.cold_start
@pytest.mark.parametrize("words", [["version"], ["help", "exit-codes"]])
def test_full_disk_is_reported(words: list[str]) -> None:
    with open("/dev/full", "w") as full:
        argv = [sys.executable, "-m", "infctl.cli.entry", *words]
        process = subprocess.run(argv, stdout=full, stderr=subprocess.PIPE, text=True, timeout=30)
    message = "error: cannot write output: No space left on device\n  reason: NotWritten\n"
    assert (process.returncode, process.stderr) == (1, message)


def test_the_table_of_exit_codes_is_the_documented_one(infctl: Run) -> None:
    table = infctl("help", "exit-codes").stdout
    page = (DOCS / "reference" / "exit-codes.md").read_text()
    for code, text in EXIT_CODES:
        assert f"{code:>4}  {text}" in table
        assert f"| {code} | {text} |" in page
