"""Runs the gateway with one promise broken: a check that cannot fail proves nothing, so demo and drills must fail here.

    python tests/support/sabotage.py KIND <arguments of infctl-gateway>

`late-frames` and `repeated-frames` break nothing. They only hand the stream what a slow network or an engine might: a
frame of the attempt before, or one of the live attempt once more. They are the controls of `epoch-check-off` and
`position-check-off`, which let these frames through.
"""

from __future__ import annotations

import asyncio
import sys
from dataclasses import replace
from typing import Any

from infctl.domain import replay, request
from infctl.domain import request_events as ev
from infctl_daemon.gateway import core, stream
from infctl_daemon.gateway.main import main

LATE_BY = (0.2, 0.4, 0.6)


def late_frames() -> None:
    """After each migration the old attempt speaks up again, with a token that is not in the model's mind."""
    original = stream.Stream._dispatch

    def dispatch(self: stream.Stream, order: ev.Dispatch) -> None:
        old = (replace(order.epoch, attempt=order.epoch.attempt - 1), order.exclude[-1] if order.exclude else "")
        original(self, order)
        if order.recovering:
            for delay in LATE_BY:
                asyncio.get_running_loop().call_later(delay, speak, self, *old)

    def speak(self: stream.Stream, epoch: Any, launch: str) -> None:
        self._frame_ids = [5]
        self.feed(ev.TokensArrived(epoch, launch, len(self.tokens), 1))

    stream.Stream._dispatch = dispatch  # type: ignore[method-assign]


def epoch_check_off() -> None:
    """Frames of any epoch and launch count as the live attempt's."""
    late_frames()
    original = request._tokens

    def tokens(state: request.Request, event: ev.TokensArrived, now: float) -> Any:
        return original(state, replace(event, epoch=state.epoch, launch=state.launch), now)

    request._tokens = tokens


def repeated_frames() -> None:
    """After each migration the live attempt says its last token a second time."""
    original = stream.Stream._dispatch

    def dispatch(self: stream.Stream, order: ev.Dispatch) -> None:
        original(self, order)
        if order.recovering:
            for delay in LATE_BY:
                asyncio.get_running_loop().call_later(delay, speak, self)

    def speak(self: stream.Stream) -> None:
        if self.tokens and self.state.phase is request.Phase.DECODING:
            self._frame_ids = self.tokens[-1:]
            self.feed(ev.TokensArrived(self.state.epoch, self.state.launch, len(self.tokens) - 1, 1))

    stream.Stream._dispatch = dispatch  # type: ignore[method-assign]


def position_check_off() -> None:
    """Every frame counts as the next one."""
    repeated_frames()
    original = request._tokens

    def tokens(state: request.Request, event: ev.TokensArrived, now: float) -> Any:
        return original(state, replace(event, start=state.committed), now)

    request._tokens = tokens


def replay_cut_off_by_one() -> None:
    """The replacement is asked to go on from one token too early, and is believed all the same."""
    original = core.Core.dispatch

    def dispatch(self: core.Core, of: stream.Stream, epoch: Any, exclude: Any, *, recovering: bool, retry: bool) -> Any:
        if not recovering:
            return original(self, of, epoch, exclude, recovering=recovering, retry=retry)
        whole = of.tokens
        of.tokens = whole[:-1]
        try:
            answer = original(self, of, epoch, exclude, recovering=recovering, retry=retry)
        finally:
            of.tokens = whole
        if isinstance(answer, stream.Attempt):
            answer.base = len(whole)
        return answer

    core.Core.dispatch = dispatch  # type: ignore[method-assign]


def limits_not_adjusted() -> None:
    """The replacement gets the limits of the whole request, not of what is left."""
    original = core.plan_replay

    def plan(sampling: replay.Sampling, **rest: Any) -> Any:
        made = original(sampling, **rest)
        return replace(made, max_new=sampling.max_new) if isinstance(made, replay.Continue) else made

    core.plan_replay = plan


KINDS = {
    "late-frames": late_frames,
    "epoch-check-off": epoch_check_off,
    "repeated-frames": repeated_frames,
    "position-check-off": position_check_off,
    "replay-cut-off-by-one": replay_cut_off_by_one,
    "limits-not-adjusted": limits_not_adjusted,
}

if __name__ == "__main__":
    KINDS[sys.argv[1]]()
    sys.exit(main(sys.argv[2:]))
