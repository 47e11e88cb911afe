"""Reading the tail of an engine's log and its exit records: bounded, in whole lines, and for the right launch."""

import itertools
import os
import secrets
import stat
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from infctl.domain.ids import base32, is_launch_id, launch_id
from infctl_daemon.node.api.logs import MAX_LINE_BYTES, LineRedactor, redact
from infctl_daemon.node.launch import state
from infctl_daemon.proc.exit_records import MAX_RECORDS, ExitRecord, read, write
from infctl_daemon.proc.log_tail import BLOCK, read_from, tail


@given(text=st.text(alphabet="ab\n\r", max_size=60), lines=st.integers(0, 8), block=st.sampled_from([1, 2, 3, 7, 64]))
def test_tail_equals_end_of_file(tmp_path_factory: pytest.TempPathFactory, text: str, lines: int, block: int) -> None:
    path = tmp_path_factory.mktemp("out") / "log"
    path.write_bytes(text.encode())
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("infctl_daemon.proc.log_tail.BLOCK", block)
        last_lines = tail(path, lines)
    all_lines = [line + "\n" for line in text.split("\n")[:-1]] + [text.split("\n")[-1]]
    wanted = [line for line in all_lines if line][-lines:] if lines else []
    assert (last_lines.text.decode(), last_lines.end, last_lines.cut) == ("".join(wanted), len(text), False)


def test_tail_is_bounded_in_bytes(tmp_path: Path) -> None:
    path = tmp_path / "log"
    path.write_bytes(b"".join(b"line %06d\n" % n for n in range(3 * BLOCK // 12)))
    last_lines = tail(path, 10**6, max_bytes=5000)
    assert last_lines.cut and len(last_lines.text) <= 5000
    assert last_lines.text.startswith(b"line ") and last_lines.text.endswith(b"%06d\n" % (3 * BLOCK // 12 - 1))
    assert not tail(path, 3, max_bytes=5000).cut
    path.write_bytes(b"x" * 10_000)
    long_line = tail(path, 3, max_bytes=5000)
    assert long_line.cut and long_line.text == b"x" * 5000, "a line without end is shown as far as it goes"


def test_missing_and_truncated_files(tmp_path: Path) -> None:
    path = tmp_path / "log"
    assert tail(path, 5).text == b"" and read_from(path, 10) == (b"", 0)
    path.write_bytes(b"0123456789")
    assert read_from(path, 4, max_bytes=3) == (b"456", 7)
    assert read_from(path, 10) == (b"", 10)
    os.truncate(path, 2)
    assert read_from(path, 10) == (b"01", 2)


def test_engine_keys_are_redacted() -> None:
    for _ in range(20):
        key = state._new_key()
        assert redact(f"ServerArgs(api_key='{key}', x=1)".encode()) == b"ServerArgs(api_key='***', x=1)"
    assert redact(b"k8s and kernels stay") == b"k8s and kernels stay"


@given(cuts=st.lists(st.integers(0, 400), max_size=8))
def test_redaction_across_chunks(cuts: list[int]) -> None:
    key = "k" + "0123456789ab" * 4
    text = f"one\nkey={key}\n\nlast {key} line".encode()
    redactor = LineRedactor()
    out = b""
    edges = sorted({0, len(text), *(c for c in cuts if c < len(text))})
    for start, end in itertools.pairwise(edges):
        taken = redactor.take(text[start:end])
        assert taken == b"" or taken.endswith(b"\n")
        out += taken
    assert out + redactor.end() == b"one\nkey=***\n\nlast *** line"


@pytest.mark.parametrize("at", [MAX_LINE_BYTES - 60, MAX_LINE_BYTES - 20, MAX_LINE_BYTES, MAX_LINE_BYTES + 20])
def test_long_line_is_split_without_leaking_key(at: int) -> None:
    key = b"k" + b"0123456789ab" * 4
    text = b"x" * at + key + b"y" * 200
    redactor = LineRedactor()
    out = b"".join(redactor.take(text[n : n + 10]) for n in range(0, len(text), 10))
    assert out, "memory is bounded: something came before the end"
    assert out + redactor.end() == text.replace(key, b"***")


def record(n: int, group: str = "a") -> ExitRecord:
    launch = launch_id(group, n.to_bytes(5, "big"))
    return ExitRecord(group=group, launch=launch, reason="x", signal=9, ended_at=f"2026-01-02T03:04:{n:02}.000Z")


def test_old_records_and_logs_are_pruned(tmp_path: Path) -> None:
    logs = tmp_path / "logs"
    logs.mkdir()
    other = record(1, "a-b")
    write(tmp_path, other)
    records = [record(n) for n in range(4 * MAX_RECORDS)]
    for ended in [*records, other]:
        (logs / f"{ended.launch}.log").write_text("x")
    for ended in records:
        write(tmp_path, ended)
    assert read(tmp_path, "a") == records[::-1][:MAX_RECORDS]
    assert read(tmp_path, "a-b") == [other] and read(tmp_path, "none") == []
    remaining = {p.stem for p in logs.iterdir()}
    assert remaining >= {ended.launch for ended in records[-MAX_RECORDS:]} | {other.launch}
    assert len(remaining) <= 2 * MAX_RECORDS + 1
    (mode,) = {stat.S_IMODE(p.stat().st_mode) for p in (tmp_path / "ended" / "a").iterdir()}
    assert mode == 0o600


def test_first_record_wins_and_invalid_is_skipped(tmp_path: Path) -> None:
    first = record(1)
    write(tmp_path, first)
    write(tmp_path, ExitRecord(group="a", launch=first.launch, reason="said again", ended_at=first.ended_at))
    (tmp_path / "ended" / "a" / "bad.json").write_text("{")
    assert read(tmp_path, "a") == [first]


def test_launch_id_is_validated() -> None:
    assert is_launch_id(launch_id("a-b", secrets.token_bytes(5)), "a-b")
    assert is_launch_id(launch_id("g" * 63, b"12345"), "g" * 63)
    good = base32(b"12345", 8)
    for text in (
        f"b-{good}",
        f"a-b-{good}",
        good,
        f"a-{good}x",
        f"a-{good[:7]}",
        "a-../../x",
        f"a-{good}\n",
        f"a{good}",
    ):
        assert not is_launch_id(text, "a"), text
