"""`migrate` and `cancel` with no matching streams, and in a protected context."""

import json
from pathlib import Path

import pytest

from tests.support.processes.command import Run


@pytest.mark.parametrize("verb", ["migrate", "cancel"])
def test_no_matching_stream_gives_an_empty_list_without_a_prompt(infctl: Run, verb: str) -> None:
    process = infctl(verb, "group/new", "-o", "json")
    assert (process.returncode, json.loads(process.stdout)["items"]) == (0, []), process.stderr


def test_protected_context_names_the_confirmation_word(infctl: Run, endpoint: str, tmp_path: Path) -> None:
    contexts = tmp_path / "config" / "infctl" / "config.toml"
    contexts.parent.mkdir(parents=True)
    contexts.write_text(f'[contexts.prod]\nendpoints = ["{endpoint}"]\ncluster = "golden"\nprotected = true\n')
    for words, name in (
        (("migrate", "group/a"), "group/a"), (("migrate", "--older", "1s"), "streams"), (("cancel", "g/a"), "group/a"),
    ):  # fmt: skip
        process = infctl(*words, "--context", "prod", "-m", "drill", INFCTL_CLUSTER="")
        assert (process.returncode, process.stdout) == (2, "")
        assert f"hint: pass --confirm {name}\n" in process.stderr
