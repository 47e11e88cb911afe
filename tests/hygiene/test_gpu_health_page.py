"""Check that docs/reference/gpu-findings.md lists every class, state, event and setting."""

import re
from pathlib import Path

import pytest
from pydantic.alias_generators import to_camel

from infctl.config.sections.gpu import GpuPart
from infctl.domain.gpu.types import FaultClass, GpuState

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "reference" / "gpu-findings.md").read_text()
NODE = ROOT / "daemon" / "infctl_daemon" / "node" / "gpu"
DOMAIN = ROOT / "infctl" / "domain" / "gpu"


def rows(title: str) -> dict[str, list[str]]:
    """Return the table rows of a section, keyed by each name in their first cell."""
    (part,) = re.findall(rf"^## {title}\n(.*?)(?=^## |\Z)", PAGE, re.DOTALL | re.MULTILINE)
    cells = [line.split("|")[1:] for line in part.splitlines() if line.startswith("| `")]
    return {word: row for row in cells for word in re.findall(r"`([^`]+)`", row[0])}


def events() -> set[str]:
    """Return the events that the daemon emits directly, and the state machine's warnings as `gpu.<kind>`."""
    daemon = "".join(path.read_text() for path in sorted(NODE.rglob("*.py")))
    machine = "".join(path.read_text() for path in sorted(DOMAIN.rglob("*.py")))
    emitted = set(re.findall(r'"(gpu\.[a-z-]+)"', daemon))
    warned = set(re.findall(r'\.warn\(\s*"([a-z-]+)"', machine))
    assert emitted and warned
    return emitted | {f"gpu.{kind}" for kind in warned}


@pytest.mark.parametrize("fault_class", FaultClass)
def test_class_row_shows_whether_it_holds_and_kills(fault_class: FaultClass) -> None:
    row = rows("Classes")[str(fault_class)]
    assert row[2].strip() == ("yes" if fault_class.holds else "no")
    assert ("killed" in row[1]) == fault_class.kills


@pytest.mark.parametrize("state", GpuState)
def test_every_state_has_its_row(state: GpuState) -> None:
    assert str(state) in rows("States")


def test_events_match_the_source() -> None:
    assert set(rows("Events")) == events()


def test_settings_and_defaults_match_the_source() -> None:
    table = rows("Settings")
    assert set(table) == {to_camel(name) for name in GpuPart.model_fields}
    for name, field in GpuPart.model_fields.items():
        documented = table[to_camel(name)][1].strip().strip("`")
        assert documented == (f"{field.default:g}" if isinstance(field.default, float) else str(field.default).lower())
