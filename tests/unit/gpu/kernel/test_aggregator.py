"""Kernel log lines are aggregated in bounded memory without losing a distinct event."""

from dataclasses import replace

from infctl.domain.gpu.events import GpuEvent, LineSeen, ReaderChanged, RecordsLost
from infctl.domain.gpu.kernel.line import KernelLine, LineKind
from infctl_daemon.gpu.kernel.aggregator import MAX_ENTRIES, MAX_FULL_KEYS, REPEAT_SECONDS, LineAggregator, key_of

LINE = KernelLine(LineKind.XID, "00000000:05:00", 13, "Ch 00000005", pid=7)


def add(aggregator: LineAggregator, line: KernelLine, now: float, seq: int = 0, replayed: bool = False) -> bool | None:
    return aggregator.add(line, key_of(line), 1000.0 + now, seq, replayed, now)


def lines(events: list[GpuEvent]) -> list[LineSeen]:
    return [e for e in events if isinstance(e, LineSeen)]


def test_the_first_line_is_due_at_once_and_its_repeats_are_one_count() -> None:
    aggregator = LineAggregator()
    assert add(aggregator, LINE, 0.0) is True
    assert [e.count for e in lines(aggregator.take(0.0))] == [1]
    last = replace(LINE, text="Ch 00000009")
    assert [add(aggregator, last, 0.01, seq) for seq in (1, 2, 3)] == [False, None, None]
    assert aggregator.take(0.1) == []
    assert aggregator.due() == REPEAT_SECONDS
    (delivered,) = lines(aggregator.take(REPEAT_SECONDS))
    assert (delivered.count, delivered.seq, delivered.line) == (3, 3, last)
    assert aggregator.empty


def test_idle_entry_is_dropped() -> None:
    aggregator = LineAggregator()
    add(aggregator, LINE, 0.0)
    aggregator.take(0.0)
    aggregator.take(1.0)
    assert len(aggregator) == 0
    assert add(aggregator, LINE, 1.0) is True


def test_key_ignores_only_numbers_in_text() -> None:
    failed = replace(LINE, xid=64, text="Row Remapper: Failed to remap row 0x12ab")
    pending = replace(LINE, xid=64, text="Row Remapper: (0x05) - a row that is already pending")
    verdict = replace(LINE, xid=154, action=(0, 4))
    assert key_of(failed) != key_of(pending)
    assert key_of(verdict) != key_of(replace(verdict, action=(4, 0)))
    assert key_of(LINE) != key_of(replace(LINE, pid=8))
    assert key_of(failed) == key_of(replace(failed, text="Row Remapper: Failed to remap row 0x77cd"))


def test_latest_recovery_action_wins() -> None:
    aggregator = LineAggregator()
    bad = replace(LINE, xid=154, action=(0, 1))
    good = replace(LINE, xid=154, action=(1, 0))
    add(aggregator, bad, 0.00, 1)
    aggregator.take(0.00)
    add(aggregator, good, 0.10, 2)
    aggregator.take(0.10)
    add(aggregator, good, 0.11, 3)
    add(aggregator, bad, 0.12, 4)  # due first, said last
    delivered = lines(aggregator.take(REPEAT_SECONDS)) + lines(aggregator.take(1.0))
    assert delivered[-1].line.action == (0, 1)
    assert sum(e.count for e in delivered) == 2


def test_pid_flood_hides_no_xid() -> None:
    aggregator = LineAggregator()
    for seq in range(20_000):
        add(aggregator, replace(LINE, pid=seq), 0.0, seq)
    others = [(f"00000000:{gpu:02x}:00", number) for gpu in range(8) for number in range(100, 150)]
    for pci, number in others:
        add(aggregator, replace(LINE, pci=pci, xid=number), 0.0)
    assert MAX_FULL_KEYS < len(aggregator) <= MAX_ENTRIES
    delivered = lines(aggregator.take(0.0))
    assert {(e.line.pci, e.line.xid) for e in delivered} >= set(others)
    assert sum(e.count for e in delivered) == 20_000 + len(others)


def test_overflow_counts_as_lost() -> None:
    aggregator = LineAggregator()
    for number in range(MAX_ENTRIES + 500):
        add(aggregator, replace(LINE, xid=number), 0.0)
    events = aggregator.take(0.0)
    assert len(aggregator) <= MAX_ENTRIES
    assert [e for e in events if isinstance(e, RecordsLost)] == [RecordsLost(500)]


def test_replayed_lines_are_not_mixed_with_news() -> None:
    aggregator = LineAggregator()
    add(aggregator, LINE, 0.0, 1, replayed=True)
    assert add(aggregator, LINE, 0.0, 2) is True
    assert [(e.replayed, e.count) for e in lines(aggregator.take(0.0))] == [(True, 1), (False, 1)]


def test_lost_reports_are_rate_limited() -> None:
    aggregator = LineAggregator()
    assert aggregator.lose(3, 0.0) is True
    assert aggregator.take(0.0) == [RecordsLost(3)]
    assert [aggregator.lose(1, 0.1), aggregator.lose(1, 0.1)] == [False, False]
    assert aggregator.take(0.2) == []
    assert aggregator.take(aggregator.due()) == [RecordsLost(2)]


def test_reader_changes_are_bounded() -> None:
    aggregator = LineAggregator()
    for number in range(1000):
        aggregator.change(ReaderChanged(False, str(number)))
    events = aggregator.take(0.0)
    assert len(events) < 10
    assert events[-1] == ReaderChanged(False, "999")
