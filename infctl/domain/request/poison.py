"""Decides what an unexplained crash says about the requests that were in it (R8, ADR 37). Pure.

A request gets a mark each time that it is a likely cause. With one it is a suspect, and with two it is refused.
So one that crashes engines in its prefill is refused after two crashes, and any other after four.
"""

from dataclasses import dataclass

from infctl.domain.backoff import backoff_delay

MARKS_FOR_REFUSAL = 2
UNLUCKY_CRASHES = 2  # an innocent request may follow a poison one through so many
MAX_LAUNCHES = 16  # by then the refusal has reached its longest
DOUBTFUL_REFUSAL_SECONDS = 600.0  # one load of a large model; it may hit an innocent request
FIRST_REFUSAL_SECONDS = 3600.0  # outlasts most clients' retries
MAX_REFUSAL_SECONDS = 86_400.0  # an engine may be repaired without a new template


@dataclass(frozen=True, slots=True)
class PoisonCounts:
    """Requests that were lately refused for crashes, and the others that have finished since."""

    suspects: int = 0
    finished: int = 0


def has_just_started(tokens: int) -> bool:
    """Check whether a request with so many output tokens has no decode step behind it."""
    return tokens <= 1


def count_marks(before: int, crashes: int, *, is_starting: bool) -> int:
    """Return a request's marks after the last of its `crashes`. One that has got to decode has passed its prefill."""
    return max(before + 1 if is_starting else 0, crashes - UNLUCKY_CRASHES)


def choose_refusal_seconds(marks: int, *, is_poison: bool) -> float:
    first = FIRST_REFUSAL_SECONDS if is_poison else DOUBTFUL_REFUSAL_SECONDS
    return backoff_delay(marks - MARKS_FOR_REFUSAL, first, MAX_REFUSAL_SECONDS)
