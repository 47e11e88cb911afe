"""Drill documents: the built-in ones are valid, and errors are reported with their line."""

import pytest

from infctl.config.documents.drill import find, read_drills, shipped
from infctl.domain.drill.model import Act, Part
from infctl.domain.errors import ConfigError, NotFound

HEAD = "apiVersion: infctl/v1\nkind: Drill\nmetadata: {name: x}\nspec:\n  title: t\n  about: a\n"


def test_shipped_drills_are_valid_and_distinct() -> None:
    drills = shipped()
    assert next(iter(drills)) == "kill-rank"
    assert len({drill.title for drill in drills.values()}) == len(drills)


def test_a_document_becomes_a_drill() -> None:
    text = (
        HEAD
        + "  faults: [{act: kill, part: rank, afterSeconds: 2}]\n  promise: {pauseSeconds: 3, errors: [overloaded]}\n"
    )
    (drill,) = read_drills(text, "x.yaml")
    assert (drill.faults[0].act, drill.faults[0].part, drill.faults[0].after) == (Act.KILL, Part.RANK, 2.0)
    assert (drill.promise.pause, drill.promise.errors) == (3.0, {"overloaded"})


@pytest.mark.parametrize(
    ("faults", "message"),
    [
        ("[{act: kill, part: rnk}]", "did you mean rank?"),
        ("[{act: burst, part: etcd}]", "burst applies to clients, conversations, not etcd"),
        ("[{act: freeze, part: etcd}]", "set lastsSeconds"),
        ("[{act: kill, part: rank, afterSecond: 2}]", "did you mean afterSeconds?"),
        ("[]", "at least 1 item"),
    ],
)
def test_invalid_fault_names_its_line(faults: str, message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        read_drills(f"{HEAD}  faults: {faults}\n", "x.yaml")
    assert message in str(caught.value)
    assert "x.yaml:7" in str(caught.value)


def test_misspelt_drill_gets_suggestion() -> None:
    with pytest.raises(NotFound) as caught:
        find("kil-rank")
    assert caught.value.hint == "did you mean kill-rank?"
