"""The pre-rendered help matches the command tree, and printing it imports nothing slow."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from typer import Context

from infctl.cli import complete, pages
from infctl.cli.app import build
from infctl.cli.tree import LazyGroup
from tests.cli.command_tree import all_commands
from tests.cli.completion_data import text_of, vocabulary
from tests.support.processes.command import Run

FOLDER = Path(pages.__file__).parent / "help"


@pytest.mark.parametrize(
    ("words", "command", "context"), all_commands(), ids=lambda x: ".".join(x) if type(x) is list else ""
)
def test_each_help_page_is_current(words: list[str], command: Any, context: Context) -> None:
    """After a change of a command or an option, INFCTL_UPDATE_GOLDEN=1 writes its page anew."""
    text = command.get_help(context) + "\n"
    path = Path(pages.file_of(words))
    if os.environ.get("INFCTL_UPDATE_GOLDEN"):
        path.write_text(text)
    assert text == path.read_text()
    assert pages.page([*words, "--help"]) == pages.page([*words, "-h"]) == text
    assert max(map(len, text.splitlines())) <= 100


def test_no_page_of_a_removed_command() -> None:
    page_files = {p.name for p in FOLDER.iterdir()} - {Path(complete.WORDS).name}
    assert page_files == {Path(pages.file_of(words)).name for words, _, _ in all_commands()}


def test_completion_words_are_current() -> None:
    """INFCTL_UPDATE_GOLDEN=1 writes them anew."""
    text = text_of(vocabulary(build()))
    if os.environ.get("INFCTL_UPDATE_GOLDEN"):
        Path(complete.WORDS).write_text(text)
    assert text == Path(complete.WORDS).read_text()


def test_the_manual_lists_every_command() -> None:
    path = Path(__file__).parents[2] / "docs" / "reference" / "cli.md"
    head, mark, _ = path.read_text().partition("INFCTL_UPDATE_GOLDEN=1. -->\n")
    rows = [
        f"| [`{' '.join(words)}`](../../{Path(pages.file_of(words)).relative_to(path.parents[2])}) "
        f"| {command.get_short_help_str(limit=200)} |\n"
        for words, command, _ in all_commands()
        if not isinstance(command, LazyGroup)
    ]
    text = head + mark + "\n| Command | Purpose |\n|---|---|\n" + "".join(rows)
    if os.environ.get("INFCTL_UPDATE_GOLDEN"):
        path.write_text(text)
    assert text == path.read_text()


def test_the_man_page_holds_every_command(infctl: Run) -> None:
    """It is made of the pages as they are on disk, so those have to be right first."""
    process = infctl("help", "man")
    assert (process.returncode, process.stderr) == (0, "")
    path = Path(__file__).parents[2] / "docs" / "infctl.1"
    if os.environ.get("INFCTL_UPDATE_GOLDEN"):
        path.write_text(process.stdout)
    assert process.stdout == path.read_text()
    heads = {line[4:].replace("\\-", "-") for line in process.stdout.splitlines() if line.startswith(".SS ")}
    assert heads == {" ".join(["infctl", *words]) for words, _, _ in all_commands() if words}


def test_groups_print_their_page_without_arguments(infctl: Run) -> None:
    assert {" ".join(words) for words, command, _ in all_commands() if isinstance(command, LazyGroup)} == set(
        pages.GROUPS
    )
    for group in pages.GROUPS:
        bare = infctl(*group.split())
        with_flag = infctl(*group.split(), "--help")
        assert (bare.returncode, bare.stderr) == (0, "")
        assert bare.stdout == with_flag.stdout


def test_only_help_is_answered_with_a_page() -> None:
    for argv in (["get"], ["gte", "--help"], ["..", "--help"], ["get", "", "--help"], ["get", "-o", "json", "--help"]):
        assert pages.page(argv) is None


def test_narrow_terminal_falls_back_to_the_command_tree(infctl: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("infctl.cli.io.width", lambda default=0: 60)
    assert pages.page(["--help"]) is None
    process = infctl("get", "-o", "json", "--help")
    assert (process.returncode, process.stderr) == (0, "")
    assert process.stdout == Path(pages.file_of(["get"])).read_text()


def test_help_takes_a_command_or_a_topic(infctl: Run) -> None:
    assert infctl("help", "dev", "up").stdout == infctl("dev", "up", "--help").stdout
    assert infctl("help", "kinds").stdout.startswith("nodes ")


SLOW_MODULES = {
    *("typer", "rich", "textual", "grpc", "google", "pydantic", "msgspec", "yaml", "aiohttp", "httpx", "structlog"),
    *("psutil", "asyncio", "socket", "ssl", "typing", "dataclasses", "inspect", "json", "importlib.metadata"),
}


def loaded_modules(*words: str) -> set[str]:
    """The modules that are there once the command is done."""
    code = (
        "import sys\nbefore = set(sys.modules)\nfrom infctl.cli.entry import run\n"
        f"run({list(words)!r})\n"
        "print(' '.join(set(sys.modules) - before), file=sys.stderr)"
    )
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=30)
    return set(process.stderr.splitlines()[-1].split())


@pytest.mark.parametrize(
    "words",
    [[], ["--help"], ["-h"], ["get", "--help"], ["dev"], ["dev", "up", "-h"], ["version"], ["version", "--short"]],
)
def test_help_and_version_load_next_to_nothing(words: list[str]) -> None:
    modules = loaded_modules(*words)
    assert modules & SLOW_MODULES == set()
    assert {m for m in modules if m.startswith("infctl")} <= {
        *("infctl", "infctl.cli", "infctl.cli.entry", "infctl.cli.io", "infctl.cli.pages"),
        *("infctl.view", "infctl.view.printable"),
    }


@pytest.mark.parametrize("words", [["help", "exit-codes"], ["gte"], ["completion", "bash"], ["version", "-o", "json"]])
def test_small_commands_load_no_client(words: list[str]) -> None:
    # what prints JSON is msgspec
    of_typer = {"typer", "pydantic", "typing", "dataclasses", "inspect", "json", "importlib.metadata"}
    allowed = of_typer | ({"msgspec"} if "json" in words else set())
    assert loaded_modules(*words) & (SLOW_MODULES - allowed) == set()


def test_a_list_loads_only_what_it_shows(endpoint: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("INFCTL_ENDPOINTS", endpoint)
    modules = loaded_modules("get", "groups")
    slow = {"yaml", "aiohttp", "httpx", "structlog", "psutil", "textual", "rich", "tomllib", "shlex"}
    assert modules & slow == set()
    assert modules & {"infctl.view.describe", "infctl.view.explain", "infctl.config.context"} == set()


def test_a_command_loads_no_other_command() -> None:
    modules = {m for m in loaded_modules("version", "-o", "json") if m.startswith("infctl.cli.commands.")}
    assert modules == {"infctl.cli.commands.version"}
