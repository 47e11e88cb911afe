"""Kernel log lines are aggregated in bounded memory without losing a distinct event."""

from __future__ import annotations

from dataclasses import replace

from infctl.domain.gpu.events import GpuEvent, LineSeen, ReaderChanged, RecordsLost
from infctl.domain.gpu.kernel.line import KernelLine, LineKind
from infctl_daemon.gpu.kernel.aggregator import EVERY, KEYS, LIMIT, LineAggregator, key_of

LINE = KernelLine(LineKind.XID, "00000000:05:00", 13, "Ch 00000005", pid=7)


def add(tally: LineAggregator, line: KernelLine, now: float, seq: int = 0, replayed: bool = False) -> bool | None:
    return tally.add(line, key_of(line), 1000.0 + now, seq, replayed, now)


def lines(events: list[GpuEvent]) -> list[LineSeen]:
    return [e for e in events if isinstance(e, LineSeen)]


def test_the_first_line_is_due_at_once_and_its_repeats_are_one_count() -> None:
    tally = LineAggregator()
    assert add(tally, LINE, 0.0) is True
    assert [e.count for e in lines(tally.take(0.0))] == [1]
    last = replace(LINE, text="Ch 00000009")
    assert [add(tally, last, 0.01, seq) for seq in (1, 2, 3)] == [False, None, None]
    assert tally.take(0.1) == []
    assert tally.due() == EVERY
    (told,) = lines(tally.take(EVERY))
    assert (told.count, told.seq, told.line) == (3, 3, last)
    assert tally.empty


def test_what_was_quiet_for_a_while_is_a_first_line_again_and_takes_no_room_meanwhile() -> None:
    tally = LineAggregator()
    add(tally, LINE, 0.0)
    tally.take(0.0)
    tally.take(1.0)
    assert len(tally) == 0
    assert add(tally, LINE, 1.0) is True


def test_lines_of_another_process_verdict_or_wording_are_told_apart_and_other_numbers_are_not() -> None:
    failed = replace(LINE, xid=64, text="Row Remapper: Failed to remap row 0x12ab")
    pending = replace(LINE, xid=64, text="Row Remapper: (0x05) - a row that is already pending")
    verdict = replace(LINE, xid=154, action=(0, 4))
    assert key_of(failed) != key_of(pending)
    assert key_of(verdict) != key_of(replace(verdict, action=(4, 0)))
    assert key_of(LINE) != key_of(replace(LINE, pid=8))
    assert key_of(failed) == key_of(replace(failed, text="Row Remapper: Failed to remap row 0x77cd"))


def test_of_changing_verdicts_the_last_one_said_is_the_last_one_told() -> None:
    tally = LineAggregator()
    bad = replace(LINE, xid=154, action=(0, 1))
    good = replace(LINE, xid=154, action=(1, 0))
    add(tally, bad, 0.00, 1)
    tally.take(0.00)
    add(tally, good, 0.10, 2)
    tally.take(0.10)
    add(tally, good, 0.11, 3)
    add(tally, bad, 0.12, 4)  # due first, said last
    told = lines(tally.take(EVERY)) + lines(tally.take(1.0))
    assert told[-1].line.action == (0, 1)
    assert sum(e.count for e in told) == 2


def test_a_flood_of_processes_is_summed_without_them_and_no_xid_of_a_gpu_is_missed() -> None:
    tally = LineAggregator()
    for seq in range(20_000):
        add(tally, replace(LINE, pid=seq), 0.0, seq)
    others = [(f"00000000:{gpu:02x}:00", number) for gpu in range(8) for number in range(100, 150)]
    for pci, number in others:
        add(tally, replace(LINE, pci=pci, xid=number), 0.0)
    assert KEYS < len(tally) <= LIMIT
    told = lines(tally.take(0.0))
    assert {(e.line.pci, e.line.xid) for e in told} >= set(others)
    assert sum(e.count for e in told) == 20_000 + len(others)


def test_what_finds_no_room_at_all_is_told_as_lost() -> None:
    tally = LineAggregator()
    for number in range(LIMIT + 500):
        add(tally, replace(LINE, xid=number), 0.0)
    events = tally.take(0.0)
    assert len(tally) <= LIMIT
    assert [e for e in events if isinstance(e, RecordsLost)] == [RecordsLost(500)]


def test_replayed_lines_are_not_mixed_with_news() -> None:
    tally = LineAggregator()
    add(tally, LINE, 0.0, 1, replayed=True)
    assert add(tally, LINE, 0.0, 2) is True
    assert [(e.replayed, e.count) for e in lines(tally.take(0.0))] == [(True, 1), (False, 1)]


def test_lost_records_are_told_at_once_and_then_at_most_every_quarter_second() -> None:
    tally = LineAggregator()
    assert tally.lose(3, 0.0) is True
    assert tally.take(0.0) == [RecordsLost(3)]
    assert [tally.lose(1, 0.1), tally.lose(1, 0.1)] == [False, False]
    assert tally.take(0.2) == []
    assert tally.take(tally.due()) == [RecordsLost(2)]


def test_changes_that_nobody_takes_do_not_pile_up_and_the_last_one_stays() -> None:
    tally = LineAggregator()
    for number in range(1000):
        tally.change(ReaderChanged(False, str(number)))
    events = tally.take(0.0)
    assert len(events) < 10
    assert events[-1] == ReaderChanged(False, "999")
