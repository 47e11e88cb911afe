"""Check that docs/concepts/health.md lists every cause and every failure reason."""

import re
from pathlib import Path

import pytest

from infctl.domain.causes import Cause, Kind, Recovery, traits
from infctl.domain.group.health_events import Reason

PAGE = (Path(__file__).parents[2] / "docs" / "concepts" / "health.md").read_text()
ROWS = [line.split("|") for line in PAGE.split("## Causes")[1].split("## Restarts")[0].splitlines() if "| `" in line]


@pytest.mark.parametrize("cause", Cause)
def test_cause_row_matches_its_traits(cause: Cause) -> None:
    (row,) = [r for r in ROWS if f"`{cause}`" in r[1]]
    cause_traits = traits(cause)
    assert row[3].strip() == str(cause_traits.kind if cause_traits.kind is not Kind.DATA_PATH else "data path")
    assert row[4].strip() == {Recovery.RESTART: "yes", Recovery.CHANGE: "few tries"}.get(cause_traits.recovery, "no")
    assert row[5].strip() == ("yes" if cause_traits.unexplained or cause in (Cause.XID, Cause.HANG) else "no")


def test_every_failure_reason_is_named() -> None:
    good = {Reason.ANSWERS, Reason.MOVES, Reason.SERVES, Reason.RIGHT}
    assert {str(r) for r in Reason if r not in good} <= set(re.findall(r"`(\w+)`", PAGE))
