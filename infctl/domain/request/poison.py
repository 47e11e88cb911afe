"""Identifies a request that crashes engines, without failing the requests that ran beside it (R8).

A stream gets a *mark* for each unexplained crash of its engine. With one mark it resumes normally, since most crashes
are unrelated to requests (ADR 7). With two it is tried in a small cohort, with three as the only suspect, and with four
on an engine that runs nothing else. Only a crash there makes it poison (ADR 29).

Invariant: a request that always crashes its engine within a trial is found by the fifth crash, and by the fourth if it
does so before its second token.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from math import isqrt
from typing import NamedTuple

MIN_COHORT_SIZE = 8  # or the square root of the number of suspects, which balances cohorts and solo runs
MARKS_FOR_TRIAL = 2
MARKS_FOR_SOLO_TRIAL = 3
MARKS_FOR_ISOLATION = 4
MAX_WAIT_SECONDS = 1200.0  # for a trial; twice the start of a 1 T model
PROOF_TOKENS = 8  # tokens required beyond the previous run
SLOT_SECONDS = 0.5  # seconds; a gateway's report reaches its peers in half of that
MAX_SLOTS = 8  # further gateways share slots, to bound the wait
MAX_RUN_TOKENS = 64  # cap on the previous run's length, since others wait for their trial


@dataclass(frozen=True, slots=True)
class Suspect:
    """A stream's `marks` for the crashes of `launches`. The last one, in `group`, came after `tokens` tokens there."""

    marks: int = 0
    tokens: int = 0
    group: str = ""
    launches: tuple[str, ...] = ()


UNMARKED = Suspect()


class Run(NamedTuple):
    """A stream on an engine that has crashed. It had `generated` so many of its `committed` tokens there."""

    suspect: Suspect
    generated: int
    committed: int
    is_on_trial: bool
    was_killed: bool = False  # the engine was, from outside

    @property
    def is_likely_victim(self) -> bool:
        """Whether it was making progress until somebody ended its engine."""
        return self.was_killed and self.generated > 1

    def is_likely_cause(self, on_trial: int) -> bool:
        """Check that it has never got past its prefill, and that no other suspect or kill explains the crash."""
        return self.committed <= 1 and not self.was_killed and (self.is_on_trial or not on_trial)


class Engine(NamedTuple):
    """`trials` has the marks of the streams on trial there. `is_reserved`: a suspect waits to run there alone."""

    launch: str
    role: str
    is_ready: bool
    is_idle: bool
    is_reserved: bool
    trials: Sequence[int]


@dataclass(frozen=True, slots=True)
class PoisonCounts:
    """Recent requests that were on two engines that crashed and did not finish, and the others that finished since."""

    suspects: int = 0
    finished: int = 0


def blame(run: Run, *, load: int, on_trial: int) -> tuple[int, bool]:
    """Return a stream's marks after an unexplained crash, and whether it is poison.

    The engine had `load` streams of all gateways, of which so many were `on_trial`.
    """
    marks = run.suspect.marks
    if on_trial and not run.is_on_trial and is_cleared(run.generated, run.suspect.tokens):
        return marks, False
    if run.is_likely_victim and marks >= MARKS_FOR_TRIAL:
        return marks, False
    if run.is_on_trial and on_trial == 1:
        return max(marks + 1, MARKS_FOR_ISOLATION), marks >= MARKS_FOR_ISOLATION and load == 1
    if marks and run.committed <= 1:  # it has never got past its prefill, so it is a likely cause and quickly tried
        return max(marks + 1, MARKS_FOR_SOLO_TRIAL), False
    return marks + 1, False


def find_barred(suspect: Suspect, engines: Sequence[Engine], suspects: int, role: str, *, is_coming: bool) -> list[str]:
    """Return the launches of its model to which a stream must not go.

    `role` is that of the engine that crashed under it, if known. `is_coming`: another group is starting.
    """
    protected = _find_protected(engines, is_coming=is_coming)
    # after a long run between two crashes, only the second speaks against it
    has_run_long = suspect.marks == MARKS_FOR_TRIAL and is_cleared(suspect.tokens, MAX_RUN_TOKENS)
    is_risky = suspect.marks >= MARKS_FOR_TRIAL and not has_run_long
    # Any new launch is idle at first, but other gateways keep away only from a reserved one. If one of their requests
    # arrives with the suspect, the crash proves nothing.
    reserved = [engine for engine in engines if engine.is_reserved and engine.is_ready and engine.role == role]
    needs_reserved = any(engine.is_idle for engine in reserved) if reserved else is_coming and bool(role)

    def is_barred(engine: Engine) -> bool:
        if not may_join(suspect.marks, engine.trials, suspects):
            return True
        if engine.launch in protected:
            return is_risky
        if suspect.marks >= MARKS_FOR_ISOLATION:
            is_alone = engine.is_idle and (engine.is_reserved or not needs_reserved)
            return not is_alone and role in ("", engine.role)
        return engine.is_reserved and engine.is_idle

    return [engine.launch for engine in engines if is_barred(engine)]


def _find_protected(engines: Sequence[Engine], *, is_coming: bool) -> set[str]:
    """Return the last ready launch of each role that no trial endangers, if suspects have or will have another."""
    protected = set()
    for role in {engine.role for engine in engines}:
        ready = [engine for engine in engines if engine.is_ready and engine.role == role]
        untried = [engine for engine in ready if not engine.trials]
        safe = [engine for engine in untried if not (engine.is_reserved and engine.is_idle)] or untried[:1]
        if len(safe) == 1 and (len(ready) > 1 or is_coming):
            protected.add(safe[0].launch)
    return protected


def may_join(marks: int, on_trial: Iterable[int], suspects: int) -> bool:
    """Check whether a stream may join a worker whose streams on trial have the given marks.

    `suspects` counts all streams that need a trial.
    """
    others = tuple(on_trial)
    if max(others, default=0) >= MARKS_FOR_ISOLATION:
        return False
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
