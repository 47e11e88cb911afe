"""One generation: its state machine, its committed tokens, and the subscribers that follow them.

Events go through `feed`: the machine decides and `_execute` acts (R10). Events raised meanwhile are queued, so that
each step sees the state that the last one left. Frames that only add tokens to the live attempt skip the machine,
through `grow` or a fast path; `machine.can_skip_step` says when that gives the same result.
"""

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import structlog

from infctl.domain.ids import FIRST, Epoch, engine_rid
from infctl.domain.model import Contract
from infctl.domain.request import events as ev
from infctl.domain.request import machine
from infctl.domain.request.events import ErrorType
from infctl.domain.request.replay import FinishHere
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.errors import INTERNAL_ERROR
from infctl_daemon.gateway.request.context import RequestContext
from infctl_daemon.gateway.request.generation import GenerationJob
from infctl_daemon.gateway.request.options import JournalMode
from infctl_daemon.gateway.request.timeline import Timeline
from infctl_daemon.gateway.streams.fence import Fence
from infctl_daemon.gateway.streams.history import AttemptHistory, AttemptRecord
from infctl_daemon.gateway.streams.output_buffer import OutputBuffer
from infctl_daemon.gateway.streams.ports import (
    Dispatch,
    LiveAttempt,
    LivePreparation,
    Placement,
    Queued,
    StreamEvents,
    Subscriber,
)
from infctl_daemon.gateway.tokenizer.checksum import crc_of
from infctl_daemon.gateway.tokenizer.detokenizer import Detokenizer
from infctl_daemon.gateway.upstream.frames import IncrementalReader
from infctl_daemon.gateway.upstream.poller import FastPath

log = structlog.get_logger()
_INTERRUPTIONS: Final = frozenset({"stream.migrating", "stream.moving", "stream.taken-over"})  # clients see these too


def _ignore_term(term: int) -> None:
    """Ignore a change of owner after the stream has ended."""


class Stream:
    """`tokens` are the committed ids; subscribers' positions index into them.

    While a `fast_path` is open only the output is current; reading `state` brings the rest up to date.
    """

    __slots__ = (
        "__weakref__",
        "_busy",
        "_can_grow",
        "_dispatched_at",
        "_dispatcher",
        "_events",
        "_final_text",
        "_meta",
        "_queue",
        "_state",
        "_timers",
        "_uncounted_tokens",
        "attempt",
        "buffer",
        "caller",
        "chain",
        "context",
        "contract",
        "contract_reason",
        "crc",
        "detok",
        "dropped",
        "ended",
        "error",
        "fast_path",
        "fence",
        "finish_reason",
        "first_choice",
        "history",
        "id",
        "interrupted_ms",
        "job",
        "journal",
        "last_token_at",
        "matched",
        "note",
        "placement",
        "preparation",
        "regenerated_from",
        "replayed",
        "shows_meta",
        "stalls",
        "started_ms",
        "subscribers",
        "target_group",
        "timeline",
        "timeout_seconds",
        "tokens",
    )  # fmt: skip

    def __init__(
        self,
        context: GatewayContext,
        dispatcher: Dispatch[Stream],
        events: StreamEvents[Stream],
        state: machine.Request,
        job: GenerationJob,
        detokenizer: Detokenizer,
        contract: tuple[Contract, str],
        caller: RequestContext,
    ) -> None:
        self.context = context
        self._dispatcher = dispatcher
        self._events = events
        self.id = state.id
        self._state = state
        self._uncounted_tokens = 0  # tokens not yet counted in `_state`
        self._can_grow: tuple[machine.Request, Epoch, str] | None = None  # cached result of `_only_grows`
        self.job = job
        self.subscribers: list[Subscriber] = []
        self.shows_meta = False  # the client's API includes the engine's `meta_info`
        self.fast_path: FastPath | None = None
        self.buffer: OutputBuffer | None = None
        self.journal = JournalMode.OFF
        key = context.keys.stream(state.id)
        self.fence = Fence(
            key, context.name, context.incarnation, state.epoch.term, lambda term: self.feed(ev.TermSeen(term))
        )
        self.contract, self.contract_reason = contract
        self.caller = caller
        self.timeout_seconds = state.deadline - context.now()  # its timeout, in seconds
        self.target_group = ""  # the target group of a planned migration
        self.first_choice: Stream | None = None  # of the same prompt, if this is a later one
        self.stalls: tuple[str, ...] = ()  # the launches whose stalls it may have caused
        self.tokens: list[int] = []
        self.crc = 0
        self.attempt: LiveAttempt | None = None
        self.preparation: LivePreparation | None = None
        self.placement = Placement()
        self.finish_reason = ""
        self.error: tuple[ErrorType, str] | None = None
        self.dropped = 0
        self.replayed = 0
        self.chain: tuple[tuple[int, int], ...] = ()  # (term, tokens reached) of earlier owners
        self.regenerated_from: int | None = None
        self.history = AttemptHistory()
        self.timeline = Timeline(context.now())
        self.last_token_at = 0.0
        self.started_ms = time.time() * 1000.0
        self.note = ""
        self.ended = asyncio.Event()
        self.detok = detokenizer
        self._meta: dict[str, Any] = {}
        self._final_text = ""  # text flushed at the end
        self.matched: str | int | None = None
        self._queue: deque[tuple[ev.RequestEvent, list[int] | None]] = deque()
        self._busy = False
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._dispatched_at = 0.0
        self.interrupted_ms = 0.0  # when it last lost or left its worker

    @property
    def state(self) -> machine.Request:
        """The machine's current state."""
        if self.fast_path is not None:
            self.fast_path.sync()
        if self._uncounted_tokens:
            self._state = machine.with_committed(self._state, self._state.committed + self._uncounted_tokens)
            self._uncounted_tokens = 0
        return self._state

    @state.setter
    def state(self, state: machine.Request) -> None:
        self._state = state
        self._uncounted_tokens = 0

    @property
    def decoding(self) -> bool:
        """Whether it is decoding; cheaper than `state`, which syncs the fast path."""
        return self._state.phase is machine.Phase.DECODING

    def feed(self, event: ev.RequestEvent, ids: list[int] | None = None) -> None:
        """Let the machine decide on `event`, and carry out its effects. `ids` are the tokens of a TokensArrived."""
        self.close_fast_path()
        self._queue.append((event, ids))
        if self._busy:
            return
        self._busy = True
        try:
            while self._queue:
                self._step(*self._queue.popleft())
        except Exception as error:
            self.on_internal_error(error)
        finally:
            self._busy = False

    def complete(self, event: ev.AttemptFinished | ev.NothingLeft, matched: str | int | None) -> None:
        """Feed the end of the output, with the stop string or token that caused it."""
        self.matched = matched
        self.feed(event)

    def grow(self, epoch: Epoch, launch: str, start: int, ids: list[int]) -> bool:
        """Commit the live attempt's next tokens without the machine. Return False if they must go through `feed`."""
        state = self._state
        if start != state.committed + self._uncounted_tokens:
            return False
        cached = self._can_grow
        if cached is None or cached[0] is not state or cached[1] is not epoch or cached[2] is not launch:
            if not self._only_grows(epoch, launch):
                return False
            self._can_grow = state, epoch, launch
        if self._busy:
            return False
        self._uncounted_tokens += len(ids)
        self._busy = True
        try:
            self._commit(ids)
            self._publish(ids, self.detok.feed(ids))
            while self._queue:
                self._step(*self._queue.popleft())
        except Exception as error:
            self.on_internal_error(error)
        finally:
            self._busy = False
        return True

    def _only_grows(self, epoch: Epoch, launch: str) -> bool:
        return (
            machine.can_skip_step(self._state, epoch, launch)
            and not self.context.recorder.on
            and self.job.logprobs is None
        )

    def offer_fast_path(
        self, attempt: LiveAttempt, frames: IncrementalReader, fast_paths: dict[int, FastPath], fd: int
    ) -> None:
        """Offer a fast path to the only subscriber, if `grow` would take the attempt's next frames."""
        subscribers = self.subscribers
        if (
            len(subscribers) != 1
            or self.buffer is not None
            or self.note
            or attempt.base + frames.count != len(self.tokens)
        ):
            return
        if self._only_grows(attempt.epoch, attempt.placement.launch):
            subscribers[0].open_fast_path(self, frames, fast_paths, fd)

    def close_fast_path(self) -> None:
        if self.fast_path is not None:
            self.fast_path.close()

    def count_fast_path_tokens(self, count: int, crc: int, last_token_at: float) -> None:
        """Account for `count` tokens that the fast path has added to `tokens`."""
        self._uncounted_tokens += count
        self.crc = crc
        self.last_token_at = last_token_at

    def on_internal_error(self, error: Exception) -> None:
        """End this stream, in whatever state, after a bug in the gateway."""
        log.error("stream.failed", stream=self.id, exc_info=error)
        self._queue.clear()
        if self.ended.is_set():
            return
        with contextlib.suppress(Exception):
            self._step(ev.GatewayFailed(INTERNAL_ERROR))
        self.error = self.error or (ErrorType.INTERNAL, INTERNAL_ERROR)
        for subscriber in self.subscribers:  # an earlier end may not have reached them
            subscriber.fail(*self.error)
        if not self.ended.is_set():
            with contextlib.suppress(Exception):
                self._events.state_changed(self)
            self._close()

    def _step(self, event: ev.RequestEvent, ids: list[int] | None = None) -> None:
        now = self.context.now()
        recorder = self.context.recorder
        self._state, effects = machine.step(self.state, event, now)
        if recorder.on:
            recorder.step("request", self.id, now, event, effects)
        for effect in effects:
            self._execute(effect, ids or [])

    def _execute(self, effect: ev.RequestEffect, ids: list[int]) -> None:
        match effect:
            case ev.Deliver():
                self._deliver(effect, ids)
            case ev.Record():
                self._record()
            case ev.Dispatch():
                self._dispatch(effect)
            case ev.SetTimer():
                self._set_timer(effect.name, effect.epoch, effect.delay)
            case ev.Rewind():
                self._rewind()
            case ev.Drop(why, count):
                self.dropped += count
                self.context.counters[f"dropped_{why}"] += count
            case ev.AbortAttempt(epoch, launch, prefill):
                self._abort(epoch, {launch, prefill} - {""})
            case ev.Finish(reason):
                self.finished(reason, self.matched)
                self._publish_end(lambda subscriber: subscriber.finish(reason, self.matched, self._final_text))
            case ev.Fail(error, message):
                self.error = (error, message)
                for subscriber in self.subscribers:
                    subscriber.fail(error, message)
            case ev.Silence():
                self.disconnect_clients()
                self._close()
            case ev.Announce():
                self._announce(effect)

    def _record(self) -> None:
        phase = self._state.phase
        if phase not in machine.RUNNING:
            self.drop_preparation()
        if phase in machine.TERMINAL:
            self.context.call_soon(self._close_after_end)
            return
        self._events.state_changed(self)
        if phase is machine.Phase.DECODING:
            self.history.first_token(self.context.now(), self.last_token_at)
            self.timeline.begin_decoding(self.context.now(), is_first_token=not self.chain)
            self._events.first_token(self)

    def _deliver(self, effect: ev.Deliver, ids: list[int]) -> None:
        if effect.skip or effect.count != len(ids):
            ids = ids[effect.skip : effect.skip + effect.count]
        self._commit(ids)
        if self.job.sampling.task:
            return  # placeholders have no text
        if (logprobs := self.job.logprobs) is None:
            text = self.detok.feed(ids)
        else:
            logprobs.commit(effect.skip, effect.count)
            text, offsets = self.detok.feed_each(ids)
            logprobs.offsets += offsets
        self._publish(ids, text)

    def _rewind(self) -> None:
        self.pause()
        self.job.recomputed += self.job.prompt_tokens + len(self.tokens)
        if self.job.logprobs is not None:
            self.job.logprobs.restore({}, {})
        self.job.deltas.clear()
        self.tokens = []
        self.crc = 0
        self.detok = self.detok.fresh()
        self._meta = {}
        if self.buffer is not None:
            self.buffer.rewind()
        for subscriber in self.subscribers:
            subscriber.rewind()

    def _commit(self, ids: list[int]) -> None:
        """Append tokens to the output."""
        self.tokens += ids
        self.crc = crc_of(ids, self.crc)

    def _publish(self, ids: list[int], text: str) -> None:
        """Pass the newest tokens to the subscribers."""
        if (note := self.note) and self.subscribers:
            self.note = ""
        count = len(self.tokens)
        crc = self.crc
        if self.buffer is not None:
            self.buffer.tokens(ids, text, count, crc, note)
            return
        for subscriber in self.subscribers:
            subscriber.tokens(ids, text, count, crc, note)

    def _publish_end(self, notify: Callable[[Subscriber], None]) -> None:
        if self.buffer is not None:
            self.buffer.end(notify)
            return
        for subscriber in self.subscribers:
            notify(subscriber)

    # takeover
    def restore(self, tokens: list[int]) -> None:
        """Load the tokens that a previous owner committed."""
        self.tokens = tokens
        self.crc = crc_of(tokens)
        logprobs = self.job.logprobs
        if logprobs is None or len(logprobs.offsets) == len(tokens):
            self.detok.feed(tokens)
        else:
            logprobs.offsets = self.detok.feed_each(tokens)[1]

    def finished(self, reason: str, matched: str | int | None) -> None:
        self.finish_reason = reason
        self.matched = matched
        self._final_text = self.detok.finish(matched)

    def pause(self) -> None:
        """Close the current attempt, and the preparation of the next, without changing the state."""
        self.drop_preparation()
        if self.attempt is not None:
            self.attempt.close()
            self.attempt = None

    def drop_preparation(self) -> None:
        if self.preparation is not None:
            self.preparation.close()

    def disconnect_clients(self) -> None:
        """Close the clients' connections, because another gateway owns the stream."""
        self.error = (ErrorType.UNAVAILABLE, "another gateway took over this stream")
        for subscriber in self.subscribers:
            subscriber.disconnect()

    def hand_over(self) -> None:
        """Tell clients to reconnect elsewhere, and leave the record open for another gateway to take over."""
        for subscriber in self.subscribers:
            subscriber.fail(
                ErrorType.UNAVAILABLE, "gateway is shutting down; resume the stream on another gateway", "moved"
            )
        self.subscribers.clear()
        self.feed(ev.TermSeen(self.state.epoch.term + 1))

    # subscribers
    @property
    def text(self) -> str:
        """The text of the committed tokens, excluding what was flushed at the end."""
        text = self.detok.text
        return text[: len(text) - len(self._final_text)] if self._final_text else text

    def subscribe(self, subscriber: Subscriber, position: int = 0) -> None:
        """Subscribe from `position`, delivering what is already committed, and the end if it was reached."""
        self.close_fast_path()
        tokens = self.tokens
        text = self.text
        crc = self.crc
        buffer = self.buffer
        if buffer is not None:
            tokens = tokens[: buffer.count]
            text = text[: buffer.length]
            crc = buffer.crc
        if self._meta:
            subscriber.on_meta(self._meta)
        if position:
            skipped_ids = tokens[:position]
            skipped_text = text if position == len(tokens) else self.detok.decode_prefix(skipped_ids)
            subscriber.skip(skipped_ids, skipped_text)
            text = text[len(skipped_text) :]
        if position < len(tokens):
            note = self.note
            self.note = ""
            subscriber.tokens(tokens[position:], text, len(tokens), crc, note)
        if self.error is not None:
            subscriber.fail(*self.error)
        elif self.finish_reason and (buffer is None or not buffer.ending):
            subscriber.finish(self.finish_reason, self.matched, self._final_text)
        elif buffer is not None and buffer.ending and buffer.late:
            buffer.refuse(subscriber)
        else:
            self.subscribers.append(subscriber)

    @property
    def needs_prompt_write(self) -> bool:
        """Whether to write it to etcd promptly: its client may reconnect elsewhere, or it has been interrupted."""
        options = self.caller.options
        epoch = self._state.epoch
        return options.resume or bool(options.key) or self.buffer is not None or (epoch is not FIRST and epoch > FIRST)

    @property
    def why_failed(self) -> str:
        """The error as stored in its record, or ""."""
        return f"{self.error[0]}: {self.error[1]}" if self.error else ""

    @property
    def full_text(self) -> str:
        """The text, including what was flushed at the end."""
        return self.detok.text

    @property
    def released_tokens(self) -> int:
        """The number of tokens released to subscribers."""
        return len(self.tokens) if self.buffer is None else self.buffer.count

    def start_buffering(self, on_tokens: Callable[[], None]) -> OutputBuffer:
        """Start buffering output; `on_tokens` is called whenever tokens are added."""
        self.close_fast_path()
        self.buffer = OutputBuffer(self.subscribers, len(self.tokens), self.crc, len(self.text), on_tokens)
        return self.buffer

    def unsubscribe(self, subscriber: Subscriber) -> None:
        """Unsubscribe, because the response has ended."""
        if subscriber in self.subscribers:
            self.subscribers.remove(subscriber)
        self.feed(ev.ReaderLeft())

    def on_meta(self, meta: dict[str, Any]) -> None:
        """Pass the engine's `meta_info` to the subscribers."""
        self._meta = meta
        for subscriber in self.subscribers:
            subscriber.on_meta(meta)

    # attempts
    def _dispatch(self, effect: ev.Dispatch) -> None:
        epoch = effect.epoch
        recovering = effect.recovering
        self.target_group = effect.to
        self.pause()
        if recovering:
            self.history.left(self._state.lost, self.context.now(), self.last_token_at)
        if self.tokens and (stop := self.detok.find_stop_string(self.tokens)):
            # the previous owner committed the stop token but did not record the end
            self.complete(ev.NothingLeft(epoch, "stop"), stop)
            return
        outcome = self._dispatcher.dispatch(self, effect)
        if isinstance(outcome, ev.NoWorker | ev.LaunchAwaited | ev.Blamed):
            self.feed(outcome)
        elif isinstance(outcome, FinishHere):
            self.complete(ev.NothingLeft(epoch, outcome.reason), outcome.matched)
        elif not isinstance(outcome, Queued):
            self.attempt = outcome
            self.placement = outcome.placement
            placement = outcome.placement
            base = outcome.base
            began_ms = time.time() * 1000.0
            self.history.add(
                AttemptRecord(
                    epoch, placement.group, placement.launch, placement.node, began_ms, base, placement.transfer
                )
            )
            if recovering:
                self.replayed += base
            if base:
                self.job.recomputed += self.job.prompt_tokens + base
            self._dispatched_at = self.context.now()
            self.feed(ev.WorkerChosen(epoch, placement.launch, base, *outcome.launches[1:]))

    def _abort(self, epoch: Epoch, launches: set[str]) -> None:
        if self.attempt is not None and self.attempt.epoch == epoch:
            self.pause()
        current_epoch = self.state.epoch
        if self.job.sampling.task:
            # Closing the connection has aborted it. The engine lacks our id for it, and counts each input as a request.
            asyncio.get_running_loop().call_soon(self.feed, ev.AbortSettled(current_epoch))
            return
        rid = engine_rid(self.id, epoch, self.context.incarnation)
        unsettled = set(launches)

        def on_settled(launch: str) -> None:
            unsettled.discard(launch)
            if not unsettled:
                self.feed(ev.AbortSettled(current_epoch))

        for launch in launches:
            self._dispatcher.abort(launch, rid, partial(on_settled, launch))

    def _close_after_end(self) -> None:
        """Record the end and close. Deferred, so that clients get their last frame first."""
        if not self.ended.is_set():
            try:
                self._events.state_changed(self)
            finally:
                self._close()

    def _close(self) -> None:
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        self.pause()
        self.ended.set()
        self._events.closed(self)
        self.fence.lost = _ignore_term  # breaks a reference cycle

    def _set_timer(self, name: str, epoch: Epoch, delay: float) -> None:
        if (old := self._timers.pop(name, None)) is not None:
            old.cancel()
        if name == "retry":  # the next attempt is delayed
            self.history.left(self.state.lost, self.context.now(), self.last_token_at)
        loop = asyncio.get_running_loop()
        self._timers[name] = loop.call_later(delay, self.feed, ev.TimerFired(name, epoch))

    def seconds_since_dispatch(self) -> float:
        """Return the seconds since the attempt was sent."""
        return self.context.now() - self._dispatched_at

    def _announce(self, event: ev.Announce) -> None:
        if event.kind in _INTERRUPTIONS:
            self.interrupted_ms = time.time() * 1000.0
            epoch = self.state.epoch
            change = f"taken-over term={epoch.term}" if epoch.attempt == 1 else f"migrated attempt={epoch.attempt}"
            self.note = f"infctl {change} at={self.state.committed}"
        self._events.announced(self, event)
