"""The phases of a request, importable without its state machine."""

from enum import StrEnum


class Phase(StrEnum):
    ADMITTED = "ADMITTED"
    PREFILLING = "PREFILLING"
    TRANSFERRING = "TRANSFERRING"
    DECODING = "DECODING"
    MIGRATING = "MIGRATING"
    CANCELLING = "CANCELLING"
    COMPLETED = "COMPLETED"
    CANCELLED = "CANCELLED"
    FAILED = "FAILED"


TERMINAL = frozenset({Phase.COMPLETED, Phase.CANCELLED, Phase.FAILED})
ON_WORKER = frozenset({Phase.PREFILLING, Phase.TRANSFERRING, Phase.DECODING})
RUNNING = ON_WORKER | {Phase.ADMITTED, Phase.MIGRATING}


def has_just_started(tokens: int) -> bool:
    """Check whether a request with so many output tokens has no decode step behind it."""
    return tokens <= 1
