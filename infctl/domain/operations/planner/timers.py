"""All that the controller remembers between plans: since when conditions have held, and recent samples.

Losing it is safe: the controller then waits and measures again before it acts.
"""

from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field
from typing import Any, cast

MAX_SAMPLES = 60  # in a window
MAX_GAP = 15.0  # after more seconds than this between plans, nothing is known about the time between


@dataclass(frozen=True, slots=True)
class Memory:
    at: float = 0.0
    values: Mapping[Hashable, Any] = field(default_factory=dict)


class Timers:
    """The memory during one plan. A key that the plan does not ask for is forgotten."""

    def __init__(self, memory: Memory, now: float) -> None:
        self._before = memory.values if 0 <= now - memory.at <= MAX_GAP else {}
        self._after: dict[Hashable, Any] = {}
        self.now = now

    def recall[T](self, key: Hashable, default: T) -> T:
        """Return what the previous plan remembered."""
        return cast("T", self._before.get(key, default))

    def remember[T](self, key: Hashable, value: T) -> T:
        self._after[key] = value
        return value

    def first[T](self, key: Hashable, value: T) -> T:
        """Return the value given in the first of the consecutive plans that asked for `key`."""
        return self.remember(key, self.recall(key, value))

    def has_happened(self, key: Hashable, holds_now: bool) -> bool:
        """Check whether a condition held in any of the consecutive plans that asked for `key`."""
        return self.remember(key, holds_now or self.recall(key, False))

    def window[T](self, key: Hashable, sample: T, seconds: float) -> list[T]:
        """Add a sample, and return those of the last `seconds`."""
        samples = [(at, value) for at, value in self._before.get(key, ()) if self.now - at < seconds]
        if not samples or self.now - samples[-1][0] >= seconds / MAX_SAMPLES:
            samples.append((self.now, sample))
        return [value for _, value in self.remember(key, samples)]

    def age(self, *key: Hashable) -> float:
        """Return for how many seconds every plan has asked for `key`."""
        return self.now - self.first(key, self.now)

    def total(self, key: Hashable, *, counts_now: bool) -> float:
        """Like `age`, but only the time of plans with `counts_now` is added."""
        asked_at, seconds = self.recall(key, (self.now, 0.0))
        if counts_now:
            seconds += self.now - asked_at
        self.remember(key, (self.now, seconds))
        return seconds

    def memory(self) -> Memory:
        return Memory(self.now, self._after)
