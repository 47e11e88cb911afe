"""The delays between tries, which double up to a limit. Callers add their own jitter."""

import itertools
from collections.abc import Iterator

MAX_DOUBLINGS = 16  # a millisecond has become a minute by then; without a bound, the power would overflow


def backoff_delay(attempt: int, first: float, limit: float) -> float:
    """Return `first` for attempt 0, and twice as much for each later one, up to `limit`."""
    return min(limit, first * 2.0 ** min(attempt, MAX_DOUBLINGS))


def backoff(first: float, limit: float) -> Iterator[float]:
    """Yield the delay of each attempt in turn, for a loop that does not count them."""
    return (backoff_delay(attempt, first, limit) for attempt in itertools.count())
