"""Rounds with high CPU steal time are repeated within a time budget, and the report counts them."""

import os
import time
from itertools import count
from types import SimpleNamespace

from bench.gateway import overhead
from bench.harness.steal_time import StealFilter, Ticks, line, ticks

BEFORE = Ticks(stolen=500, all=10_000)
QUIET = Ticks(510, 11_000)
BUSY = Ticks(700, 11_000)


def test_disturbed_round_is_repeated():
    host = StealFilter(budget=60)
    assert [host.counts(BEFORE, after, 20) for after in (QUIET, BUSY, QUIET)] == [True, False, True]
    assert host.summary() == {"turns": 2, "repeated": 1, "disturbed": 0, "stolen": 0.01}
    assert line(host.summary()) == "steal time 1.0% over 2 rounds, 1 repeated"


def test_repeats_stop_at_budget():
    host = StealFilter(budget=45)
    assert [host.counts(BEFORE, BUSY, 20) for _ in range(4)] == [False, False, True, True]
    assert host.summary() == {"turns": 2, "repeated": 2, "disturbed": 2, "stolen": 0.2}
    assert line(host.summary()).endswith("; 2 counted despite more than 2%")


async def test_warmup_and_repeated_rounds_are_excluded(monkeypatch):
    numbers = count()
    host_ticks = iter([BEFORE, QUIET, BEFORE, BUSY, BEFORE, QUIET])

    async def run_round(contestants, *_):
        number = next(numbers)
        return {contestant.name: number for contestant in contestants}

    monkeypatch.setattr(overhead, "_run_round", run_round)
    monkeypatch.setattr(overhead.steal_time, "ticks", host_ticks.__next__)
    both = [SimpleNamespace(name=name) for name in ("ours", "theirs")]
    assert await overhead._run_rounds(both, 1, 1.0, 1.0, 2, StealFilter(budget=60)) == {
        "ours": [1, 3],
        "theirs": [1, 3],
    }


def test_round_shorter_than_a_tick_counts():
    assert StealFilter(budget=60).counts(BEFORE, BEFORE, 0.001)


def test_the_kernels_ticks_go_on():
    before = ticks()
    time.sleep(10 / os.sysconf("SC_CLK_TCK"))
    after = ticks()
    assert before.stolen <= after.stolen < after.all and before.all < after.all
