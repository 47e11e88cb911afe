"""Finds stalls that a heartbeat does not show: output that is lost behind a live scheduler, or one stalled stream.

Invariant: silence alone is never enough. For a worker, its own count of decode steps or its daemon must agree; for one
stream, the others in its batch must be getting tokens. With a `--stream-interval`, silence counts only from the decode
step at which a frame is due.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from infctl.domain.model import EndpointState
from infctl.domain.request.stall import FrameGap, OutputStall, StreamStall
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.routing.engine_load import EngineLoad
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.streams.attempt import Attempt
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.gateway.upstream.last_seen import LastSeen

QUARANTINE_SECONDS = 40.0  # seconds; longer than the interval of the daemons' canary requests
_UNHEALTHY = (EndpointState.SUSPECT, EndpointState.UNFIT)


@dataclass(slots=True)
class _WorkerProgress:
    """What the polls of one launch have shown so far."""

    silent_steps: int
    prefilled_at: float
    loads: Sequence[EngineLoad] = ()
    output: OutputStall = field(default_factory=OutputStall)
    gap: FrameGap = field(default_factory=FrameGap)
    streams: dict[Attempt, StreamStall] = field(default_factory=dict)
    stream_gaps: dict[Attempt, FrameGap] = field(default_factory=dict)

    def count_steps(self, new_steps: float, last_frame: float, decoding: Sequence[Attempt]) -> None:
        self.gap = self.gap.after_poll(last_frame, new_steps)
        self.stream_gaps = {
            attempt: (self.stream_gaps.get(attempt) or FrameGap()).after_poll(len(attempt.stream.tokens), new_steps)
            for attempt in decoding
        }


class OutputStallDetector:
    """Runs after each load poll, once a second while a launch has streams."""

    def __init__(
        self,
        context: GatewayContext,
        table: RoutingTable,
        last_seen: LastSeen,
        on_stall: Callable[[str, str, float, float], None],
        on_stream_stall: Callable[[Stream, str, str, float], None],
    ) -> None:
        self._context = context
        self._table = table
        self._last_seen = last_seen
        self._on_stall = on_stall
        self._on_stream_stall = on_stream_stall
        self._workers: dict[str, _WorkerProgress] = {}

    def observe_load(self, launch: str, loads: Sequence[EngineLoad], attempts: Sequence[Attempt]) -> None:
        last_frame = self._last_seen.frame_at.get(launch)
        if last_frame is None or not loads:
            self.forget(launch)
            return
        now = self._context.now()
        stall_limit = self._context.limits.stall
        record = self._table.record(launch)
        silent_steps = record.silent_steps if record else 0
        worker = self._workers.setdefault(launch, _WorkerProgress(silent_steps, prefilled_at=last_frame))
        previous_loads = worker.loads
        worker.loads = loads
        if previous_loads and _prefilled_tokens(loads) != _prefilled_tokens(previous_loads):
            worker.prefilled_at = now

        decoding = [attempt for attempt in attempts if attempt.stream.decoding]
        worker.count_steps(_new_steps(previous_loads, loads), last_frame, decoding)
        previous_output = worker.output
        steps = sum(map(_decode_steps, loads))
        has_decoded = steps > previous_output.steps
        output_at = max(last_frame, previous_output.frame_at)
        if has_decoded and worker.gap.steps < worker.silent_steps:
            output_at = now  # no frame is due yet, so a decode step stands for one
        waiting = sum(load.num_waiting_reqs for load in loads)  # includes retracted requests
        idle = not waiting and not any(load.num_running_reqs for load in loads)
        worker.output = previous_output.after_poll(steps, output_at, len(decoding) - waiting, idle=idle)
        others_advance = output_at > previous_output.frame_at and has_decoded and not waiting
        self._check_streams(launch, worker, others_advance=others_advance and _is_one_batch(previous_loads, loads))

        silent_seconds = now - last_frame
        stalled_seconds = now - max(output_at, worker.prefilled_at)
        if worker.output.is_stalled(now, stall_limit):
            self._on_output_lost(
                launch, f"no token for {silent_seconds:.1f} s although its scheduler is running", silent_seconds
            )
        elif record is not None and record.state in _UNHEALTHY and stalled_seconds >= stall_limit and not has_decoded:
            self._on_stall(
                launch, f"no token for {silent_seconds:.1f} s, and its daemon's checks fail too", stalled_seconds, 0.0
            )

    def unsent_tokens(self, attempt: Attempt) -> int:
        """Estimate how many tokens the engine holds for the attempt's next frame."""
        worker = self._workers.get(attempt.launch)
        if worker is None or attempt not in worker.stream_gaps:
            return 0
        return min(int(worker.stream_gaps[attempt].steps), worker.silent_steps)

    def forget(self, launch: str) -> None:
        """Drop the state of a launch that has none of our streams."""
        self._workers.pop(launch, None)

    def _check_streams(self, launch: str, worker: _WorkerProgress, *, others_advance: bool) -> None:
        """Fail over single streams that stall while the others on the worker make progress."""
        now = self._context.now()
        previous = worker.streams
        worker.streams = {}
        for attempt, gap in worker.stream_gaps.items():
            is_frame_due = gap.steps >= worker.silent_steps
            progress = previous.get(attempt) or StreamStall(-1, now)
            progress = progress.after_poll(len(attempt.stream.tokens), others_advance and is_frame_due, now)
            if not progress.stalled(now, self._context.limits.stall):
                worker.streams[attempt] = progress
                continue
            why = f"no token for {now - progress.since:.1f} s, while other streams on its worker make progress"
            self._context.counters["streams_stalled"] += 1
            self._on_stream_stall(attempt.stream, launch, why, now - progress.since)

    def _on_output_lost(self, launch: str, why: str, seconds: float) -> None:
        if self._table.quarantine(launch, why, silent=True):
            asyncio.get_running_loop().call_later(QUARANTINE_SECONDS, self._table.release, launch, why)
        self._on_stall(launch, why, seconds, seconds)  # its output does not reach us


def _decode_steps(load: EngineLoad) -> float:
    return load.decode_moments[0] if load.decode_moments else 0.0


def _prefilled_tokens(loads: Sequence[EngineLoad]) -> float:
    return sum(load.total_prefill_uncached_tokens or 0 for load in loads)


def _new_steps(previous: Sequence[EngineLoad], loads: Sequence[EngineLoad]) -> float:
    """Return the decode steps between two polls of the slowest scheduler at work, since a stream may be on any."""
    steps = [
        _decode_steps(new) - _decode_steps(old)
        for old, new in zip(previous, loads, strict=False)
        if new.num_running_reqs and new.timestamp != old.timestamp
    ]
    return max(0.0, min(steps, default=0.0))


def _is_one_batch(previous: Sequence[EngineLoad], loads: Sequence[EngineLoad]) -> bool:
    """Return whether streams can be compared: there is one scheduler, or one of several has stalled."""
    return len(loads) == 1 or any(old.timestamp == new.timestamp for old, new in zip(previous, loads, strict=False))
