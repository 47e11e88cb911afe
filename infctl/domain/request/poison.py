"""Decides what an unexplained crash says about the requests that were in it (R8, ADR 37). Pure.

A request gets a mark each time that it is a likely cause. With one it is a suspect, and with two it is refused.

Invariants: a request that crashes engines in its prefill is refused after two crashes, and any other after four. No
stream is replayed after a second crash that nothing else explains.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass, replace

MARKS_FOR_REFUSAL = 2
PROOF_TOKENS = 8  # a replay goes on where the crash was, so a crash that its content causes recurs within a few steps
UNLUCKY_CRASHES = 2  # an innocent request may follow a poison one through so many
MAX_LAUNCHES = 16  # by then the refusal has reached its longest
MAX_RIVALS = 7  # if more requests start at once, their number is a likelier cause than one of them
DOUBTFUL_REFUSAL_SECONDS = 600.0  # one load of a large model; it may hit an innocent request
FIRST_REFUSAL_SECONDS = 3600.0  # outlasts most clients' retries
MAX_REFUSAL_SECONDS = 86_400.0  # an engine may be repaired without a new template


@dataclass(frozen=True, slots=True)
class Suspect:
    """A request was in the crashes of `launches`. The last was in `group`, when its answer had so many `tokens`.

    `rivals` counts the other requests that were suspected of one of those crashes.
    """

    launches: tuple[str, ...] = ()
    marks: int = 0
    tokens: int = 0
    group: str = ""
    rivals: int = 0

    @property
    def is_one_of_many(self) -> bool:
        return self.rivals > MAX_RIVALS

    @property
    def has_recurred(self) -> bool:
        """Two crashes under one request are rarely chance, and a replay may cost a third engine."""
        return len(self.launches) > 1

    def has_passed(self, tokens: int) -> bool:
        """Check whether an answer of this length has got past the place of the last crash."""
        return tokens >= self.tokens + PROOF_TOKENS

    def is_suspected(self, tokens: int) -> bool:
        return self.marks > 0 and not self.has_passed(tokens)

    def without(self, explained: Container[str]) -> Suspect:
        """Drop the crashes that the load or another request explains."""
        if self.marks >= MARKS_FOR_REFUSAL:
            return self
        launches = tuple(launch for launch in self.launches if launch not in explained)
        is_last_explained = launches[-1:] != self.launches[-1:]
        return replace(self, launches=launches, marks=0 if is_last_explained else self.marks)


UNMARKED = Suspect()


@dataclass(frozen=True, slots=True)
class PoisonCounts:
    """Requests that were lately refused for crashes, and the others that have finished since."""

    suspects: int = 0
    finished: int = 0


def has_just_started(generated: int) -> bool:
    """Check whether a request with so many tokens from its engine has no decode step behind it."""
    return generated <= 1


def add_crash(before: Suspect, launch: str, group: str, *, generated: int, tokens: int) -> Suspect:
    """Return the evidence after a crash. That engine had `generated` so many of the answer's `tokens`."""
    if launch in before.launches:
        return replace(before, tokens=tokens)
    launches = (*before.launches, launch)[-MAX_LAUNCHES:]
    has_passed = before.has_passed(tokens)
    marks = 0
    if has_just_started(generated) or (before.launches and not has_passed):
        marks = 1 if has_passed else before.marks + 1
    marks = max(marks, len(launches) - UNLUCKY_CRASHES)
    return Suspect(launches, marks, tokens, group, before.rivals)


def is_poison(suspect: Suspect, refused: int) -> bool:
    """Check whether a request stands out as the cause of its last crash, after which so many were `refused`."""
    is_doubtful = suspect.marks == MARKS_FOR_REFUSAL and suspect.is_one_of_many
    return suspect.marks >= MARKS_FOR_REFUSAL and refused == 1 and not is_doubtful


def choose_refusal_seconds(marks: int, *, is_poison: bool) -> float:
    first = FIRST_REFUSAL_SECONDS if is_poison else DOUBTFUL_REFUSAL_SECONDS
    return min(MAX_REFUSAL_SECONDS, first * 2.0 ** min(marks - MARKS_FOR_REFUSAL, MAX_LAUNCHES))
