"""Parsing of every known format of GPU driver messages, and of lines that only resemble them."""

import dataclasses

import pytest

from infctl.domain.gpu.kernel.line import KernelLine, LineKind, Severity
from infctl.domain.gpu.kernel.parse import concerns_gpu, join_lost, parse, parse_message, parse_stream, unescape
from infctl.domain.gpu.kernel.record import Record, split_record
from tests.support.gpu.kernel_lines import fields_of, samples

HEAD = "NVRM: Xid (PCI:0000:3b:00): "


def parse_line(text: str) -> KernelLine:
    line = parse(text)
    assert line is not None, text
    return line


def test_sample_count() -> None:
    assert len(samples()) == 72


@pytest.mark.parametrize(("text", "parts"), samples(), ids=[f"{i}" for i in range(72)])
def test_samples_parse_as_expected(text: str, parts: dict[str, object]) -> None:
    assert fields_of(parse(text)) == parts


@pytest.mark.parametrize(("text", "parts"), samples(), ids=[f"{i}" for i in range(72)])
def test_prefilter_keeps_gpu_lines(text: str, parts: dict[str, object]) -> None:
    assert parts["kind"] is None or concerns_gpu(text.encode())


def test_parsed_line_is_a_frozen_kernel_line() -> None:
    line = parse_line(HEAD + "13, pid=9, name=a, Graphics Exception")
    assert type(line) is KernelLine
    by_hand = KernelLine(LineKind.XID, "00000000:3b:00", 13, "Graphics Exception", pid=9, process="a")
    assert (line, hash(line)) == (by_hand, hash(by_hand))
    assert dataclasses.replace(line, pid=8).pid == 8
    with pytest.raises(dataclasses.FrozenInstanceError):
        line.pid = 7  # type: ignore[misc]


@pytest.mark.parametrize("name", ["sglang::schedul", "nvc:[driver]", "a b c", "train.3", "x): 79, y"])
def test_unusual_process_names(name: str) -> None:
    line = parse_line(f"{HEAD}43, pid=7, name={name}, Ch 00000008")
    if "," not in name:
        assert (line.process, line.text) == (name, "Ch 00000008")
    assert (line.xid, line.pid, line.pci) == (43, 7, "00000000:3b:00")


@pytest.mark.parametrize(
    "text",
    [
        "79x, GPU has fallen off the bus.",
        "9" * 500,
        "-1, text",
        "",
        ", no number",
    ],
)
def test_invalid_xid_number_is_ignored(text: str) -> None:
    assert parse(HEAD + text) is None


def test_overlong_numbers_are_ignored() -> None:
    line = parse_line(f"{HEAD}43, pid={'9' * 500}, name=a, Ch 8")
    assert (line.xid, line.pid) == (43, None)
    assert parse_line(f"{HEAD}154, GPU recovery action changed from 0x0 (None) to 0x{'f' * 500}").action is None


def test_unreadable_address_keeps_fault() -> None:
    line = parse_line("NVRM: Xid (PCI:????): 79, GPU has fallen off the bus.")
    assert (line.xid, line.pci) == (79, "")


def test_xid_154_action() -> None:
    assert parse_line(HEAD + "154, GPU recovery action changed from 0x0 (new words) to 0x9 (others)").action == (0, 9)
    assert parse_line(HEAD + "154, recovery action changed to 0x2").action == (-1, 2)
    assert parse_line(HEAD + "154, GPU recovery action changed from 0x0 (None) to 0x").action is None


@pytest.mark.parametrize(
    ("text", "registers"),
    [
        ("RLW_CTRL Fatal XC0 i0 Link 13 (0x0409a0c2 0x00000008 0x00", (0x0409A0C2, 8)),
        ("RLW_CTRL Fatal XC0 i0 Link 13 [0x0409a0c2 0x8]", (0x0409A0C2, 8)),
        ("RLW_CTRL      Fatal     XC0 i0 Link   13 (0x0409a0c2, 0x8)", (0x0409A0C2, 8)),
        ("RLW_CTRL Fatal XC0 i0 Link 13 (0x0409a0c2 junk 0x8)", (0x0409A0C2,)),
        ("RLW_CTRL Fatal XC0 i0 Link 13 (", ()),
        ("RLW_CTRL Fatal XC0 i0 Link 13", ()),
    ],
)
def test_registers_end_at_first_invalid_one(text: str, registers: tuple[int, ...]) -> None:
    line = parse_line(f"{HEAD}145, {text}")
    assert (line.registers, line.unit, line.severity, line.link) == (registers, "RLW_CTRL", Severity.FATAL, 13)


def test_injected_nvlink_event() -> None:
    assert parse_line(f"{HEAD}145, RLW_CTRL Link Fatal XC0 i1 Link -1 (0x0)").injected == 1


@pytest.mark.parametrize(
    "prefix",
    [
        "<12>",
        "user  :warn  : [1.0] ",
        "Sep 18 20:07:01 host prog[123]: ",
        "12,5,6,-;",
        "10.0.0.1: user: warning: [x]: ",
    ],
)
def test_user_space_line_is_marked_injected(prefix: str) -> None:
    line = parse_line(f"{prefix}{HEAD}79, GPU has fallen off the bus.")
    assert (line.kind, line.xid) == (LineKind.USER_INJECTED, None)
    assert "79" in line.text


@pytest.mark.parametrize("prefix", ["<4>", "kern  :err   : [1.0] ", "Sep 18 20:07:01 host kernel: ", "4,5,6,-;"])
def test_kernel_prefixes_are_accepted(prefix: str) -> None:
    assert parse_line(f"{prefix}{HEAD}79, GPU has fallen off the bus.").xid == 79


def test_a_message_of_the_kernel_is_anchored_at_its_beginning() -> None:
    forged = f"audit: comm=\\x0a{HEAD}79, GPU has fallen off the bus."
    assert parse_message(forged) is None
    assert parse(f"4,1,2,-;{forged}") is None
    assert parse_message(f"{HEAD}79, GPU has fallen off the bus.") == parse_line(
        f"{HEAD}79, GPU has fallen off the bus."
    )


def test_a_line_that_was_cut_does_not_hide_the_next_one() -> None:
    assert parse_line(f"NVRM: Xid (PCI:0000:01{HEAD}79, gone").pci == "00000000:3b:00"


def test_escapes_become_characters_once() -> None:
    assert unescape(r"a\x0ab \xc3\xa9 \x5cx0a \x5 \xzz") == "a\nb é \\x0a \\x5 \\xzz"


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("nv_printf: 53 callbacks suppressed", LineKind.SUPPRESSED),
        ("[1.0] NVRM: 53 callbacks suppressed", LineKind.SUPPRESSED),
        ("nvme_complete: 53 callbacks suppressed", None),
        ("net_ratelimit: 53 callbacks suppressed", None),
        ("NVRM: GPU 0000:a1:00.0: rm_init_adapter failed, device minor number 0", LineKind.INIT_FAIL),
        ("NVRM: loading NVIDIA UNIX Open Kernel Module for x86_64  595.45.04", None),
        ("NVRM: GPU at PCI:0000:91:00: GPU-b6c3b2be", None),
        ("nvidia-nvswitch3: open (major=510)", None),
    ],
)
def test_lines_without_a_number(text: str, kind: LineKind | None) -> None:
    line = parse(text)
    assert (line.kind if line else None) == kind


TORN = [
    "[1.0] NVRM: The NVIDIA GPU 0000:b3:00.0",
    "               NVRM: (PCI ID: 10de:26b5) installed in this system has",
    "               NVRM: fallen off the bus and is not responding to commands.",
]


def test_split_record_is_joined() -> None:
    between = "[1.0] usb 1-1: new device"
    lines = list(parse_stream([TORN[0], between, *TORN[1:], HEAD + "79"]))
    assert [(n, line.kind, line.pci) for n, line in lines] == [
        (4, LineKind.GPU_LOST, "00000000:b3:00"),
        (5, LineKind.XID, "00000000:3b:00"),
    ]
    part1 = parse(TORN[0])
    part3 = parse(TORN[2])
    assert part1 is not None and part3 is not None
    assert join_lost(part1, part3) == lines[0][1]


def test_distant_parts_are_not_joined() -> None:
    assert list(parse_stream(TORN[:2])) == []
    ((_, line),) = parse_stream([TORN[0], *["x"] * 20, TORN[2]])
    assert (line.kind, line.pci) == (LineKind.GPU_LOST, "")


@pytest.mark.parametrize(
    ("raw", "record"),
    [
        (b"4,1227,437,-,caller=T1;NVRM: x\n SUBSYSTEM=pci\n", Record(0, 4, 1227, 437, "NVRM: x")),
        (b"12,1,2,-;text", Record(1, 4, 1, 2, "text")),
        (b"6,1,2,c;a;b\n", Record(0, 6, 1, 2, "a;b")),
        (b"6,1,2,-;\xff\n", Record(0, 6, 1, 2, "\ufffd")),
        (b"6,1,2,-;", Record(0, 6, 1, 2, "")),
        (b"6,1,2,-", None),
        (b"6,1;text", None),
        (b" KEY=value\n", None),
        (b"6,-1,2,-;x", None),
        (b"9" * 5000 + b",1,2,-;x", None),
        (b"\0\1;\2", None),
        (b"", None),
    ],
)
def test_split_record(raw: bytes, record: Record | None) -> None:
    assert split_record(raw) == record
