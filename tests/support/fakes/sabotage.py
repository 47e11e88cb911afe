"""Runs the gateway with one guarantee broken on purpose, to show that the demo and the drills can fail.

    python tests/support/fakes/sabotage.py KIND <arguments of infctl-gateway>

`late-frames` and `repeated-frames` break nothing: they only feed the stream a frame of the previous attempt, or one of
the live attempt again. They are the controls for `epoch-check-off` and `position-check-off`, which let those through.
"""

import asyncio
import sys
from dataclasses import replace
from typing import Any

from infctl.domain.request import events as ev
from infctl.domain.request import machine as request
from infctl.domain.request import replay
from infctl.domain.request.phases import TERMINAL
from infctl_daemon.gateway.main import main
from infctl_daemon.gateway.scheduler import dispatcher
from infctl_daemon.gateway.streams import stream

LATE_BY = (0.2, 0.4, 0.6)


def late_frames() -> None:
    """After each migration the old attempt speaks up again, with a token that is not in the model's mind."""
    original = stream.Stream._dispatch

    def dispatch(self: stream.Stream, effect: ev.Dispatch) -> None:
        old = (replace(effect.epoch, attempt=effect.epoch.attempt - 1), effect.exclude[-1] if effect.exclude else "")
        original(self, effect)
        if effect.recovering:
            for delay in LATE_BY:
                asyncio.get_running_loop().call_later(delay, speak, self, *old)

    def speak(self: stream.Stream, epoch: Any, launch: str) -> None:
        self.feed(ev.TokensArrived(epoch, launch, len(self.tokens), 1), [5])

    stream.Stream._dispatch = dispatch  # type: ignore[method-assign]


def epoch_check_off() -> None:
    """Frames of any epoch and launch count as the live attempt's."""
    late_frames()
    original = request._on_tokens

    def tokens(state: request.Request, event: ev.TokensArrived, now: float) -> Any:
        return original(state, replace(event, epoch=state.epoch, launch=state.launch), now)

    request._on_tokens = tokens


def repeated_frames() -> None:
    """After each migration the live attempt says its last token a second time."""
    original = stream.Stream._dispatch

    def dispatch(self: stream.Stream, effect: ev.Dispatch) -> None:
        original(self, effect)
        if effect.recovering:
            for delay in LATE_BY:
                asyncio.get_running_loop().call_later(delay, speak, self)

    def speak(self: stream.Stream) -> None:
        if self.tokens and self.state.phase is request.Phase.DECODING:
            self.feed(ev.TokensArrived(self.state.epoch, self.state.launch, len(self.tokens) - 1, 1), self.tokens[-1:])
        elif self.state.phase not in TERMINAL:  # on a busy machine, it takes seconds to resume
            asyncio.get_running_loop().call_later(LATE_BY[0], speak, self)

    stream.Stream._dispatch = dispatch  # type: ignore[method-assign]


def position_check_off() -> None:
    """Every frame counts as the next one."""
    repeated_frames()
    original = request._on_tokens

    def tokens(state: request.Request, event: ev.TokensArrived, now: float) -> Any:
        return original(state, replace(event, start=state.committed), now)

    request._on_tokens = tokens


def replay_cut_off_by_one() -> None:
    """The replacement is asked to go on from one token too early, and is believed all the same."""
    original = dispatcher.Dispatcher.dispatch

    def dispatch(self: dispatcher.Dispatcher, of: stream.Stream, effect: ev.Dispatch) -> Any:
        if not effect.recovering:
            return original(self, of, effect)
        whole = of.tokens
        of.tokens = whole[:-1]
        try:
            answer = original(self, of, effect)
        finally:
            of.tokens = whole
        if isinstance(answer, dispatcher.Attempt):
            answer.base = len(whole)
        return answer

    dispatcher.Dispatcher.dispatch = dispatch  # type: ignore[method-assign]


def limits_not_adjusted() -> None:
    """The replacement gets the limits of the whole request, not of what is left."""
    original = dispatcher.plan_replay

    def plan(sampling: replay.Sampling, **rest: Any) -> Any:
        params = original(sampling, **rest)
        return replace(params, max_new=sampling.max_new) if isinstance(params, replay.Continue) else params

    dispatcher.plan_replay = plan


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
