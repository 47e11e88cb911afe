"""All that the controller remembers between plans: since when conditions have held.

Losing it is safe, because every timer only delays an action.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field

MAX_GAP = 15.0  # after more seconds than this between plans, nothing is known about the time between


@dataclass(frozen=True, slots=True)
class Memory:
    at: float = 0.0
    values: Mapping[Hashable, float] = field(default_factory=dict)


class Timers:
    """The memory during one plan. A key that the plan does not ask for is forgotten."""

    def __init__(self, memory: Memory, now: float) -> None:
        self._before = memory.values if 0 <= now - memory.at <= MAX_GAP else {}
        self._after: dict[Hashable, float] = {}
        self._now = now

    def first(self, key: Hashable, value: float) -> float:
        """Return the value given in the first of the consecutive plans that asked for `key`."""
        found = self._after[key] = self._before.get(key, value)
        return found

    def age(self, *key: Hashable) -> float:
        """Return for how many seconds every plan has asked for `key`."""
        return self._now - self.first(key, self._now)

    def memory(self) -> Memory:
        return Memory(self._now, self._after)
