"""Detects stalled workers from a gateway (R6). Pure; `stall_policy` decides what becomes of their requests.

A worker is stalled when none of its streams has had a token for the stall time, and its scheduler's heartbeat
(`loads[].timestamp`) has not advanced for as long or does not answer a probe. A stalled worker may be frozen, or busy
with one long step such as a prefill or a compile.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum


class StallVerdict(StrEnum):
    FINE = "fine"
    ASK = "ask"  # silent long enough: probe the heartbeat now
    FROZEN = "frozen"  # silent, and the heartbeat stands still or does not answer


@dataclass(frozen=True, slots=True)
class WorkerPulse:
    """What one gateway saw of one launch. Times are monotonic seconds, heartbeats the worker's own numbers.

    `heartbeat_at`: when the current heartbeat was first seen. `answered_at`: when a probe was last answered.
    """

    last_token: float
    heartbeat: float | None = None
    heartbeat_at: float = 0.0
    answered_at: float = 0.0
    asked_at: float | None = None
    streams: int = 0

    def token(self, now: float) -> WorkerPulse:
        return replace(self, last_token=now, asked_at=None)

    def streams_now(self, count: int, now: float) -> WorkerPulse:
        """The number of streams on the launch changed; the silence of an idle worker is not counted."""
        fresh = now if self.streams == 0 and count > 0 else self.last_token
        return replace(self, streams=count, last_token=fresh, asked_at=None if count == 0 else self.asked_at)

    def asked(self, now: float) -> WorkerPulse:
        return replace(self, asked_at=now)

    def beat(self, value: float | None, now: float, stall: float) -> tuple[WorkerPulse, StallVerdict]:
        """A probe ended: `value` is the newest `loads[].timestamp`, None when it did not answer in time."""
        pulse = self if value is None else replace(self, answered_at=now)
        if value is not None and value != self.heartbeat:
            return replace(pulse, heartbeat=value, heartbeat_at=now, asked_at=None), StallVerdict.FINE
        silent_since_asked = self.asked_at is not None and self.last_token <= self.asked_at
        if self.streams and silent_since_asked and now - self.heartbeat_at >= stall:
            return pulse, StallVerdict.FROZEN
        return replace(pulse, asked_at=None), StallVerdict.FINE

    def check(self, now: float, stall: float) -> StallVerdict:
        """Called at any time: has every stream been quiet for `stall` seconds?"""
        if not self.streams or now - self.last_token < stall:
            return StallVerdict.FINE
        return StallVerdict.ASK


@dataclass(frozen=True, slots=True)
class Output:
    """Does what a worker decodes come out? Its scheduler may go on while what stands behind it is frozen.

    `steps` is the engine's own count of decode steps, `heard` when its last frame came. `unheard`: looks in a row at
    which it had decoded, or had nothing left to do, and nothing had come; `usual`: the most of them after which
    something came all the same.
    """

    steps: float = 0.0
    heard: float = 0.0
    unheard: int = 0
    usual: int = 0

    def looked(self, steps: float, heard: float, speaking: int, *, idle: bool = False) -> Output:
        """`speaking`: our streams that must be among those decoded. A prefill is no decode step, nor is a queue.

        `idle`: the engine says that it has no request at all.
        """
        if heard != self.heard:
            return Output(steps, heard, 0, max(self.usual, self.unheard))
        missed = speaking > 0 and (idle or steps > self.steps)
        return replace(self, steps=steps, unheard=self.unheard + 1 if missed else 0)

    def muted(self, now: float, stall: float) -> bool:
        return self.unheard >= 2 + 2 * self.usual and now - self.heard >= 1.5 * stall


@dataclass(frozen=True, slots=True)
class Still:
    """One stream that has spoken, while others on its worker go on: they are decoded together, so it must go on, too.

    `looks` without a token of it, the first one at `since`; only those count at which others had gone on.
    """

    committed: int
    since: float
    looks: int = 0

    def looked(self, committed: int, others: bool, now: float) -> Still:
        """`others`: somebody else was decoded since the last look, and nobody waits for a place in the batch."""
        if committed != self.committed:
            return Still(committed, now)
        return replace(self, looks=self.looks + 1) if others else replace(self, since=now, looks=0)

    def stalled(self, now: float, stall: float) -> bool:
        return self.looks >= 4 and now - self.since >= 2.5 * stall
