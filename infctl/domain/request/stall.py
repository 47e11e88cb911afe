"""Detects stalled workers from a gateway (R6). Pure; `stall_policy` decides what becomes of their requests.

A worker is stalled when none of its streams has had a token for the stall time, and its scheduler's heartbeat
(`loads[].timestamp`) has not advanced for as long or does not answer a probe. A stalled worker may be frozen, or busy
with one long step such as a prefill or a compile.
"""

from dataclasses import dataclass, replace
from enum import StrEnum


class StallVerdict(StrEnum):
    FINE = "fine"
    ASK = "ask"  # silent long enough: probe the heartbeat now
    FROZEN = "frozen"  # silent, and the heartbeat has stopped or the probe failed


@dataclass(frozen=True, slots=True)
class WorkerActivity:
    """One gateway's observations of a launch. Times are monotonic seconds; heartbeats use the worker's clock.

    `heartbeat_at`: when the current heartbeat was first seen. `answered_at`: when a probe was last answered.
    """

    last_token: float
    heartbeat: float | None = None
    heartbeat_at: float = 0.0
    answered_at: float = 0.0
    asked_at: float | None = None
    streams: int = 0

    def token(self, now: float) -> WorkerActivity:
        return replace(self, last_token=now, asked_at=None)

    def streams_now(self, count: int, now: float) -> WorkerActivity:
        """The number of streams on the launch changed; the silence of an idle worker is not counted."""
        silent_since = now if self.streams == 0 and count > 0 else self.last_token
        return replace(self, streams=count, last_token=silent_since, asked_at=None if count == 0 else self.asked_at)

    def start_probe(self, now: float) -> WorkerActivity:
        return replace(self, asked_at=now)

    def finish_probe(self, timestamp: float | None, now: float, stall: float) -> tuple[WorkerActivity, StallVerdict]:
        """A probe ended: `timestamp` is the newest `loads[].timestamp`, None when it did not answer in time."""
        activity = self if timestamp is None else replace(self, answered_at=now)
        if timestamp is not None and timestamp != self.heartbeat:
            return replace(activity, heartbeat=timestamp, heartbeat_at=now, asked_at=None), StallVerdict.FINE
        silent_since_asked = self.asked_at is not None and self.last_token <= self.asked_at
        if self.streams and silent_since_asked and now - self.heartbeat_at >= stall:
            return activity, StallVerdict.FROZEN
        return replace(activity, asked_at=None), StallVerdict.FINE

    def check(self, now: float, stall: float) -> StallVerdict:
        """Request a probe if all streams have been silent for `stall` seconds."""
        if not self.streams or now - self.last_token < stall:
            return StallVerdict.FINE
        return StallVerdict.ASK


@dataclass(frozen=True, slots=True)
class FrameGap:
    """Counts the decode steps since the last frame of a worker or a stream, for engines with a `--stream-interval`.

    `frame` is any value that changes with each frame. The count starts at the first poll after it, so it errs low.
    """

    frame: float = -1.0
    steps: float = 0.0

    def after_poll(self, frame: float, new_steps: float) -> FrameGap:
        if frame != self.frame:
            return FrameGap(frame)
        return FrameGap(frame, self.steps + new_steps)


@dataclass(frozen=True, slots=True)
class OutputStall:
    """Detects a worker whose scheduler decodes while its output path is frozen.

    `steps` is the engine's count of decode steps, `frame_at` the time of its last frame. `unheard` counts consecutive
    polls in which it decoded or went idle but sent nothing; `usual` is the longest such run that ended in output.
    """

    steps: float = 0.0
    frame_at: float = 0.0
    unheard: int = 0
    usual: int = 0

    def after_poll(self, steps: float, frame_at: float, decoding: int, *, idle: bool = False) -> OutputStall:
        """Update with a poll. `decoding` counts our streams that are decoding; `idle`: the engine has no requests."""
        if frame_at != self.frame_at:
            return OutputStall(steps, frame_at, 0, max(self.usual, self.unheard))
        missed = decoding > 0 and (idle or steps > self.steps)
        return replace(self, steps=steps, unheard=self.unheard + 1 if missed else 0)

    def is_stalled(self, now: float, stall: float) -> bool:
        return self.unheard >= 2 + 2 * self.usual and now - self.frame_at >= 1.5 * stall


@dataclass(frozen=True, slots=True)
class StreamStall:
    """Detects a decoding stream that gets no tokens while others in the same batch do.

    `looks` counts the polls since `since` in which only the others advanced.
    """

    committed: int
    since: float
    looks: int = 0

    def after_poll(self, committed: int, others: bool, now: float) -> StreamStall:
        """Update with a poll. `others`: another stream advanced, and none is waiting for a slot in the batch."""
        if committed != self.committed:
            return StreamStall(committed, now)
        return replace(self, looks=self.looks + 1) if others else replace(self, since=now, looks=0)

    def stalled(self, now: float, stall: float) -> bool:
        return self.looks >= 4 and now - self.since >= 2.5 * stall
