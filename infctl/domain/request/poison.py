"""Identifies a request that crashes engines, without failing the requests that ran beside it (R8).

A stream gets a *mark* for each unexplained crash of its engine. With one mark it resumes normally, since most crashes
are unrelated to requests (ADR 7). With two it is tried in a small cohort, with three alone. A crash during a trial is
blamed only on the streams on trial.

Invariant: a request that always crashes its engine within a trial is found by the fourth crash, and no other request
gets more than three marks.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from math import isqrt

MIN_COHORT_SIZE = 8  # or the square root of the number of suspects, which balances cohorts and solo runs
MARKS_FOR_TRIAL = 2  # marks
MARKS_FOR_SOLO_TRIAL = 3
PROOF_TOKENS = 8  # tokens required beyond the previous run
SLOT_SECONDS = 0.5  # seconds; a gateway's report reaches its peers in half of that
MAX_SLOTS = 8  # further gateways share slots, to bound the wait
MAX_RUN_TOKENS = 64  # cap on the previous run's length, since others wait for their trial


@dataclass(frozen=True, slots=True)
class Blame:
    """The `marks` after a crash; `guilty` is the stream whose solo run crashed, or ""."""

    marks: Mapping[str, int]
    guilty: str = ""


@dataclass(frozen=True, slots=True)
class PoisonCounts:
    """Recent requests that were on two engines that crashed and did not finish, and the others that finished since."""

    suspects: int = 0
    finished: int = 0


def blame(marks: Mapping[str, int], on_engine: Iterable[str], on_trial: Iterable[str], elsewhere: int = 0) -> Blame:
    """Assign marks for an unexplained crash. `on_trial` is a subset of `on_engine`.

    `elsewhere` counts other gateways' streams on trial on that engine.
    """
    suspects = tuple(on_trial)
    if not suspects and not elsewhere:
        suspects = tuple(on_engine)
    new_marks = {**marks, **{stream: marks.get(stream, 0) + 1 for stream in suspects}}
    alone = len(suspects) == 1 and not elsewhere and marks.get(suspects[0], 0) >= MARKS_FOR_SOLO_TRIAL
    return Blame(new_marks, suspects[0] if alone else "")


def may_join(marks: int, on_trial: Iterable[int], suspects: int) -> bool:
    """Check whether a stream may join a worker whose streams on trial have the given marks.

    `suspects` counts all streams that need a trial.
    """
    others = tuple(on_trial)
    if marks < MARKS_FOR_TRIAL or not others:
        return True
    return (
        marks < MARKS_FOR_SOLO_TRIAL
        and max(others) < MARKS_FOR_SOLO_TRIAL
        and len(others) < max(MIN_COHORT_SIZE, isqrt(suspects))
    )


def trial_delay(now: float, number: int, gateways: int) -> float:
    """Return the seconds until gateway `number` (from 0) may start trials; 0.0 means now.

    Gateways take turns, so that each knows the others' trials when it picks a worker. `now` is wall-clock time, which
    must agree between gateways to a fraction of a slot.
    """
    slots = min(gateways, MAX_SLOTS)
    if slots <= 1:
        return 0.0
    since = (now / SLOT_SECONDS - number % slots) % slots
    return 0.0 if since < 0.5 else (slots - since) * SLOT_SECONDS


def is_cleared(generated: int, generated_before: int) -> bool:
    """Check whether a stream on trial has produced enough more tokens than in its crashed run to be cleared.

    It resumes where that run ended, so a content-dependent crash recurs soon.
    """
    return generated >= min(generated_before, MAX_RUN_TOKENS) + PROOF_TOKENS
