"""The kernel log parser never raises on a damaged line, and ignores prefixes and escaping."""

import itertools

import hypothesis.strategies as st
import pytest
from hypothesis import given

from infctl.config.xid_catalogue import load
from infctl.domain.gpu.kernel.line import LineKind
from infctl.domain.gpu.kernel.parse import parse, parse_message, parse_stream, unescape
from infctl.domain.gpu.kernel.record import split_record
from tests.support.gpu.kernel_lines import samples
from tests.support.inputs.long_lines import kernel_lines

LINES = [text for text, _ in samples()]
MESSAGES = [text for text in LINES if text.startswith(("NVRM: ", "nvidia-nvswitch"))]
STAMPS = st.sampled_from(
    ["[   12.345678] ", "[Fri Aug 30 11:43:09 2024] ", "[  1.0] [   T19] ", "<4>", "kern  :err   : [ 1.2] ",
     "Sep 18 20:07:01 gpu-02 kernel: ", "2025-01-25T10:34:54,859532+00:00 gpu-02 kernel: ", "4,1,2,-;", "  "]
)  # fmt: skip
JUNK = st.text(max_size=40)


@given(STAMPS, st.sampled_from(MESSAGES))
def test_log_prefix_is_ignored(stamp: str, message: str) -> None:
    assert parse(stamp + message) == parse(message) == parse_message(message)


@given(st.sampled_from(LINES), st.integers(0, 400), st.integers(0, 400), JUNK)
def test_a_mangled_line_gives_a_sound_answer_or_none(text: str, cut: int, at: int, junk: str) -> None:
    mangled = text[:at] + junk + text[at : max(at, cut)]
    for line in (parse(mangled), parse_message(mangled)):
        if line is None:
            continue
        assert len(line.text) <= 1024
        assert (line.xid is not None) == (line.kind in (LineKind.XID, LineKind.SXID))
        assert line.xid is None or 0 <= line.xid < 10**10
        assert line.pid is None or 0 <= line.pid < 10**10
        assert not line.pci or len(line.pci) == 14
        load().of_line(line)


@given(st.text() | st.builds(lambda a, b: a + "NVRM: Xid (" + b, JUNK, st.text()))
def test_any_text_parses(text: str) -> None:
    parse(text)
    parse_message(text)
    unescape(text)
    list(parse_stream(text.splitlines()))


@given(st.binary() | st.builds(lambda a, b: b"4,1,2,-;" + a + b"NVRM: Xid (" + b, st.binary(), st.binary()))
def test_any_bytes_parse(raw: bytes) -> None:
    record = split_record(raw)
    if record is not None:
        parse_message(record.text)


@given(st.sampled_from(MESSAGES))
def test_escaping_as_the_kernel_does_is_undone(message: str) -> None:
    escaped = "".join(c if " " <= c < "\x7f" and c != "\\" else f"\\x{ord(c):02x}" for c in message)
    assert parse_message(escaped) == parse_message(message)


@pytest.mark.parametrize("text", kernel_lines(200_000), ids=itertools.count())
def test_a_very_long_line_is_parsed(text: str) -> None:
    parse(text)
    parse_message(text)
