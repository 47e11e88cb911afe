"""The built-in Xid catalogue: its rows, refinement by message text, and overrides from the cluster policy."""

import tomllib
from pathlib import Path

import pytest

from infctl.config.xid_catalogue import Rule, load
from infctl.domain.gpu.kernel.line import KernelLine
from infctl.domain.gpu.kernel.parse import parse
from infctl.domain.gpu.types import FaultClass
from infctl.domain.gpu.xid.meaning import XidMeaning

ROOT = Path(__file__).parents[3]
CATALOGUE = load()
HEAD = "NVRM: Xid (PCI:0000:3b:00): "


def line(text: str) -> KernelLine:
    parsed = parse(text)
    assert parsed is not None, text
    return parsed


def meaning_of(text: str) -> XidMeaning:
    return CATALOGUE.of_line(line(text))


def verdict(text: str) -> tuple[str, bool]:
    """The class of a line, and whether the driver's own verdict goes before it."""
    meaning = meaning_of(text)
    return meaning.fault_class.value, meaning.follow_driver


def test_every_number_of_the_table_is_there() -> None:
    assert set(CATALOGUE.xids) == {*range(1, 178), 185}
    assert (len(CATALOGUE.sxids), len(CATALOGUE.nvlink5)) == (93, 94)
    assert CATALOGUE.version
    used = {word for row in (*CATALOGUE.xids.values(), *CATALOGUE.sxids.values()) for word in row.source.split("+")}
    assert used == set(CATALOGUE.sources)


def test_every_row_has_name_and_advice() -> None:
    for row in (*CATALOGUE.xids.values(), *CATALOGUE.sxids.values()):
        assert row.name and row.advice and row.category, row
        assert row.origin == "table"
    assert all(row.advice and row.units and row.number in range(144, 151) for row in CATALOGUE.nvlink5)


def test_the_wheel_has_the_files() -> None:
    """They lie inside a package that the wheel takes whole, and nothing excludes them."""
    build = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]
    assert "infctl" in build["targets"]["wheel"]["packages"]
    assert not {"exclude", "include", "only-include"} & {*build, *build["targets"]["wheel"]}
    names = {p.name for p in (ROOT / "infctl" / "config" / "data" / "xid").iterdir()}
    assert names == {"xid.csv", "sxid.csv", "nvlink5.csv", "catalogue.json"}


@pytest.mark.parametrize(
    ("numbers", "expected", "follow"),
    [
        ((13, 31, 43, 69, 94, 137), "app", False),
        ((45, 63, 92, 121, 160, 177), "info", False),
        ((171, 172), "info", True),
        ((48, 74, 109), "reset", True),
        ((62, 95, 119, 120, 140, 143), "reset", False),
        ((79, 167, 173), "reboot", False),
        ((54, 64), "hw", False),
        ((14, 162), "ignore", False),
        ((5, 144, 145, 150, 154, 175, 185), "unknown", True),
        ((0, 178, 184, 99999), "unknown", True),
    ],
)
def test_the_class_of_a_number_alone(numbers: tuple[int, ...], expected: str, follow: bool) -> None:
    for number in numbers:
        meaning = CATALOGUE.meaning(number)
        assert (meaning.fault_class.value, meaning.follow_driver) == (expected, follow), number


def test_unknown_xid_keeps_its_number() -> None:
    meaning = CATALOGUE.meaning(99999)
    assert (meaning.number, meaning.origin, meaning.fault_class) == (99999, "unknown", FaultClass.UNKNOWN)
    assert CATALOGUE.meaning(1, switch=True).origin == "unknown"


def test_derived_ones_are_marked() -> None:
    assert {n for n, row in CATALOGUE.xids.items() if row.derived} == {45, 171, 172}
    assert "149" in meaning_of(HEAD + "45, pid=1, name=a, Ch 00000001 caused by previous Xid 149").advice


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        # the row of its registers
        ("145, RLW_SRC_TRACK Nonfatal XC1 i0 Link 17 (0x04084507 0x00000004 0x0)", ("info", True)),
        ("145, RLW_SRC_TRACK Fatal XC1 i0 Link 17 (0x04084507 0x00000001 0x0)", ("reset", False)),
        ("145, RLW_RXPIPE Nonfatal XC0 i0 Link 13 (0x0409a0c2 0x00000008 0x0)", ("info", False)),
        ("149, NETIR_LINK_EVT Fatal XC0 i0 Link 00 (0x025001c6 0x00000000 0x0)", ("reset", False)),
        ("149, NETIR_LINK_EVT Fatal XC0 i0 Link 00 (0x026001c6 0x00000000 0x0)", ("info", True)),
        ("149, NETIR_LINK_DOWN Fatal XC0 i0 Link 00 (0x02600011 0x00000000 0x0)", ("info", True)),
        # by the first register where the word is new, in the layout of older drivers and of R575
        ("145, NEW_WORD Fatal XC1 i0 Link 17 (0x000000e2 0x00000010)", ("reset", False)),
        ("145, NEW_WORD Fatal XC1 i0 Link 17 (0x00000007 0x00000010)", ("reset", False)),
        # several bits: the worst; one of them unknown: the word
        ("145, RLW_SRC_TRACK Fatal XC1 i0 Link 17 (0x04084507 0x00000003 0x0)", ("reset", False)),
        ("145, RLW_SRC_TRACK Nonfatal XC1 i0 Link 17 (0x04084507 0x00000042 0x0)", ("info", True)),
        # an error number of the link firmware is no set of bits
        ("149, NETIR_MFDE_EVENT Fatal XC0 i0 Link 0 (0x00000246 0x00000009)", ("reset", True)),
        # word and row differ
        ("145, RLW_RXPIPE Fatal XC0 i0 Link 13 (0x0409a0c2 0x00000008 0x0)", ("reset", True)),
        ("145, RLW_SRC_TRACK Nonfatal XC1 i0 Link 17 (0x04084507 0x00000001 0x0)", ("drain_reset", True)),
        # no registers
        ("148, NVLPW_CTRL Fatal XC0 i0 Link 05", ("reset", True)),
        ("148, NVLPW_CTRL Nonfatal XC0 i0 Link 05", ("info", True)),
        # nothing to go by
        ("148, something new", ("unknown", True)),
    ],
)
def test_nvlink_events_are_decided_by_severity_and_registers(text: str, expected: tuple[str, bool]) -> None:
    assert verdict(HEAD + text) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("154, GPU recovery action changed from 0x0 (None) to 0x1 (GPU Reset Required)", ("reset", False)),
        ("154, GPU recovery action changed from 0x0 (None) to 0x2 (Node Reboot Required)", ("reboot", False)),
        ("154, GPU recovery action changed from 0x0 (None) to 0x4 (Drain and Reset)", ("drain_reset", False)),
        ("154, GPU recovery action changed from 0x1 (GPU Reset Required) to 0x0 (None)", ("info", False)),
        ("154, GPU recovery action changed from 0x0 (None) to 0x63 (New)", ("drain_reset", False)),
        ("154, GPU recovery action chan", ("unknown", True)),
        ("64, Row Remapper: Attempting to remap a row that is already pending remapping", ("info", False)),
        ("64, Row Remapper: Failed to remap row", ("hw", False)),
        ("31, pid=1, name=a, MMU Fault: ENGINE GRAPHICS UNRECOGNIZED_CLIENT faulted", ("app", True)),
        ("94, pid=1, Contained: CE User Channel (0x9). RST: No, D-RST: No", ("app", False)),
        ("94, pid=1, Contained: CE User Channel (0x9). RST: No, D-RST: Yes", ("app", False)),
        ("94, pid=1, Contained: CE User Channel (0x9). RST: Yes, D-RST: No", ("app", True)),
        ("74, NVLink: fatal error detected on link 6(0x10000, 0x0, 0x0)", ("reset", True)),
        ("74, NVLink: error on link 6(0x1, 0x0, 0x0)", ("info", True)),
        ("74, NVLink: error on link 6(0x100001, 0x0, 0x0)", ("info", True)),
        ("74, NVLink: error on link 6(0x0, 0x1, 0x0)", ("reset", True)),
        ("99999, whatever", ("unknown", True)),
    ],
)
def test_message_text_refines_class(text: str, expected: tuple[str, bool]) -> None:
    assert verdict(HEAD + text) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("12028, Non-fatal, Link 32 egress non-posted PRIV error", "info"),
        ("12028, Fatal, Link 32 egress non-posted PRIV error", "drain_reset"),
        ("11013, Fatal, Link 32 ingress header DBE", "drain_reset"),
        ("11013, Non-fatal, Link 32 ingress header DBE", "info"),
        ("12020, Fatal, Link 32 egress sequence ID error", "reboot"),
        ("12020, Non-fatal, Link 32 egress sequence ID error", "reboot"),
        ("12020, Data {0x1, 0x2}", "info"),
        ("99, Fatal, Link 32 new", "drain_reset"),
        ("99, Non-fatal, Link 32 new", "unknown"),
    ],
)
def test_faults_of_switches(text: str, expected: str) -> None:
    meaning = meaning_of(f"nvidia-nvswitch3: SXid (PCI:0000:05:00.0): {text}")
    assert (meaning.fault_class.value, meaning.switch) == (expected, True)
    assert meaning.derived == ("Data" in text)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("NVRM: GPU 0000:18:00.0: GPU has fallen off the bus.", "reboot"),
        ("NVRM: GPU 0000:a1:00.0: RmInitAdapter failed! (0x62:0x40:2168)", "reset"),
        ("NVRM: API mismatch: the client 'python3' (pid 4242)", "info"),
        (f"12,1,2,-;{HEAD}79, forged", "ignore"),
    ],
)
def test_lines_without_xid_are_classified(text: str, expected: str) -> None:
    assert (meaning_of(text).fault_class.value, meaning_of(text).number) == (expected, 0)


def test_policy_overrides_catalogue() -> None:
    rules = (
        Rule(94, FaultClass.RESET, "seen too often here"),
        Rule(145, FaultClass.INFO),
        Rule(99999, FaultClass.IGNORE),
        Rule(12020, FaultClass.INFO, switch=True),
    )
    overridden = CATALOGUE.with_rules(rules)
    row = overridden.meaning(94)
    assert (row.fault_class, row.advice, row.origin) == (FaultClass.RESET, "seen too often here", "policy")
    ruled = overridden.of_line(line(HEAD + "145, RLW_RXPIPE Fatal XC0 i0 Link 13 (0x0409a0c2 0x1 0x0)"))
    assert (ruled.fault_class, ruled.follow_driver, ruled.origin) == (FaultClass.INFO, False, "policy")
    assert overridden.meaning(99999).fault_class is FaultClass.IGNORE
    assert overridden.meaning(12020, switch=True).fault_class is FaultClass.INFO
    assert overridden.meaning(12020).origin == "unknown"
    assert overridden.meaning(79) == CATALOGUE.meaning(79)
    assert CATALOGUE.meaning(94).origin == "table"
    assert overridden.with_rules(()).meaning(94) == CATALOGUE.meaning(94)


def test_catalogue_is_cached() -> None:
    assert load() is load()
