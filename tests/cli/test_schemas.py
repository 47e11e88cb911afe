"""The shipped JSON schemas match the program's types and validate its output."""

import json
import os
from pathlib import Path
from typing import Any

import jsonschema
import pytest

from tests.cli.schemas import FOLDER, schemas, shipped, text_of
from tests.support.processes.command import Run

GOLDEN = Path(__file__).parent / "golden"
SCHEMAS = schemas()


@pytest.mark.parametrize("name", sorted(SCHEMAS))
def test_each_schema_is_current(name: str) -> None:
    """INFCTL_UPDATE_GOLDEN=1 writes it anew after a field was added."""
    if os.environ.get("INFCTL_UPDATE_GOLDEN"):
        (FOLDER / name).write_text(text_of(SCHEMAS[name]))
    assert text_of(SCHEMAS[name]) == (FOLDER / name).read_text()


def test_no_extra_schema_files() -> None:
    assert {p.name for p in FOLDER.iterdir()} == set(SCHEMAS)


@pytest.mark.parametrize("path", sorted(GOLDEN.glob("*.json")), ids=lambda p: p.name)
def test_every_golden_document_is_valid(path: Path) -> None:
    shipped(path.name).validate(json.loads(path.read_text()))


def test_live_output_is_valid(infctl: Run) -> None:
    for words, name in (
        (["get", "nodes,gpus,pools,groups,endpoints,streams,gateways,events"], "list.json"),
        (["get", "group/a"], "groups.json"),
        (["version"], "version.json"),
        (["config", "get-contexts"], "contexts.json"),
        (["config", "view"], "config.json"),
    ):
        process = infctl(*words, "-o", "json")
        assert (process.returncode, process.stderr) == (0, "")
        shipped(name).validate(json.loads(process.stdout))


def broken_documents() -> list[tuple[str, Any]]:
    """(what is wrong, document) made from a good one."""
    good = json.loads((GOLDEN / "groups.json").read_text())
    cases: list[tuple[str, Any]] = []
    for what, path, value in (
        ("another version", ["apiVersion"], "infctl/v2"),
        ("another kind", ["kind"], "NodeList"),
        ("another kind inside", ["items", 0, "kind"], "Node"),
        ("text for a number", ["items", 0, "status", "generation"], "3"),
        ("null where something always is", ["items", 0, "status", "ready"], None),
    ):
        document = json.loads(json.dumps(good))
        inner = document
        for part in path[:-1]:
            inner = inner[part]  # type: ignore[index]
        inner[path[-1]] = value  # type: ignore[index]
        cases.append((what, document))
    document = json.loads(json.dumps(good))
    del document["items"][0]["status"]["lastFault"]
    return [*cases, ("a field left out", document)]


@pytest.mark.parametrize(("what", "document"), broken_documents(), ids=lambda x: x if isinstance(x, str) else "")
def test_a_wrong_document_is_refused(what: str, document: Any) -> None:
    with pytest.raises(jsonschema.ValidationError):
        shipped("groups.json").validate(document)


def test_a_newer_program_may_add_fields() -> None:
    document = json.loads((GOLDEN / "groups.json").read_text())
    document["items"][0]["status"]["new"] = 1
    shipped("groups.json").validate(document)


@pytest.mark.parametrize("name", sorted(SCHEMAS))
def test_keys_are_camel_case_and_durations_have_units(name: str) -> None:
    for title, part in SCHEMAS[name]["$defs"].items():
        for key in part["properties"]:
            assert key[0].islower() and "_" not in key, f"{title}.{key}"
            assert not key.endswith(("Ms", "Delay", "Timeout", "Interval", "Deadline", "Age")), f"{title}.{key}"
        assert part.get("description"), title
