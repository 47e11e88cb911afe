"""One answer to a client: the request machine, its committed tokens, and the readers that follow them.

Everything that happens goes through `feed`: `domain.request.step` decides, `_execute` does, nothing else acts (R10).
Events that come up while effects are carried out wait in line, so each step sees the state the last one left.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

import structlog

from infctl.domain import request as machine
from infctl.domain import request_events as ev
from infctl.domain.ids import FIRST, Epoch, engine_rid
from infctl.domain.model import Contract
from infctl.domain.request_events import ErrorType
from infctl_daemon.gateway.answer import Part
from infctl_daemon.gateway.asked import Job
from infctl_daemon.gateway.attempt import Attempt
from infctl_daemon.gateway.caller import Caller
from infctl_daemon.gateway.detok import Detokenizer
from infctl_daemon.gateway.errors import A_BUG
from infctl_daemon.gateway.frames import Frame
from infctl_daemon.gateway.history import History, Tried
from infctl_daemon.gateway.hold import Hold
from infctl_daemon.gateway.lane import UNREAD, Lane
from infctl_daemon.gateway.sse import Reader, crc_of
from infctl_daemon.gateway.surface_generate import GenerateSurface
from infctl_daemon.gateway.wishes import JournalMode

if TYPE_CHECKING:
    from infctl_daemon.gateway.core import Core
    from infctl_daemon.gateway.head_start import HeadStart

log = structlog.get_logger()
_step: Final = machine.step
_straight: Final = machine.straight
_SEAMS: Final = frozenset({"stream.migrating", "stream.moving", "stream.taken-over"})  # told to clients, too


def _nobody(term: int) -> None:
    """An ended stream has nothing to lose."""


class Stream:
    """`tokens` are the committed ids; `positions` of readers point into them.

    While it has a `lane`, only `tokens` keeps up by itself; `state` and `read` bring the rest up to date.
    """

    __slots__ = ("__weakref__", "_ahead", "_busy", "_dispatched_at", "_frame_ids", "_frozen_at_ms",
                 "_goes_on", "_matched", "_queue", "_repeats", "_rest", "_state", "_timers", "_told",
                 "_unread", "allowed", "attempt", "bound_for", "caller", "chain", "contract",
                 "contract_reason", "core", "crc", "detok", "dropped", "ended", "engine_version", "error",
                 "fence", "finish_reason", "group", "head_start", "heard_at", "history", "hold", "id",
                 "job", "journal", "lane", "launch", "moved_as_suspect", "node", "note", "parts", "replayed",
                 "revision", "rid", "shows_meta", "started_ms", "tokenizer_digest", "tokens")  # fmt: skip

    def __init__(
        self,
        core: Core,
        state: machine.Request,
        job: Job,
        detokenizer: Detokenizer,
        contract: tuple[Contract, str],
        caller: Caller,
    ) -> None:
        self.core = core
        self.id = state.id
        self._state = state
        self._ahead = 0  # tokens that came since
        self._goes_on: tuple[machine.Request, Epoch, str] | None = None  # the last ones that were found to be straight
        self.job = job
        self.parts: list[Reader] = []
        self.shows_meta = False  # what the engine says beside the tokens has a place in what clients get
        self.lane: Lane | None = None
        self.hold: Hold | None = None
        self.journal = JournalMode.OFF
        self.fence = core.fence(state, lambda term: self.feed(ev.TermSeen(term)))
        self.contract, self.contract_reason = contract
        self.caller = caller
        self.allowed = state.deadline - core.now()  # seconds from its beginning
        self.bound_for = ""  # the group that a planned move goes to
        self.moved_as_suspect = False  # it left a stall that it may have caused
        self.tokens: list[int] = []
        self.crc = 0
        self.attempt: Attempt | None = None
        self.head_start: HeadStart | None = None  # until its first dispatch
        self.rid = ""
        self.group = ""
        self.launch = ""
        self.node = ""
        self.revision = ""
        self.tokenizer_digest = ""
        self.engine_version = ""
        self.finish_reason = ""
        self.error: tuple[ErrorType, str] | None = None
        self.dropped = 0
        self.replayed = 0
        self.chain: tuple[tuple[int, int], ...] = ()  # of earlier terms, and how far each got
        self.history = History()
        self.heard_at = 0.0  # when the last tokens came
        self.started_ms = time.time() * 1000.0
        self.note = ""
        self.ended = asyncio.Event()
        self.detok = detokenizer
        self._repeats: Part | None = None  # the only reader, where it gets what the engine says as it is
        self._unread = 0  # tokens that were only repeated: nobody has made their text
        self._told: dict[str, Any] = {}
        self._rest = ""  # the text that came with the end
        self._matched: str | int | None = None
        self._frame_ids: list[int] = []
        self._queue: deque[ev.RequestEvent] = deque()
        self._busy = False
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._dispatched_at = 0.0
        self._frozen_at_ms = 0.0

    @property
    def state(self) -> machine.Request:
        """What the machine knows of the request."""
        if self.lane is not None:
            self.lane.book()
        if self._ahead:
            self._state, self._ahead = machine.grown(self._state, self._state.committed + self._ahead), 0
        return self._state

    @state.setter
    def state(self, state: machine.Request) -> None:
        self._state, self._ahead = state, 0

    @property
    def decoding(self) -> bool:
        """For who asks it of all streams: `state` would bring each one up to date."""
        return self._state.phase is machine.Phase.DECODING

    def feed(self, event: ev.RequestEvent) -> None:
        """Let the machine decide on `event` and carry out what it says."""
        self.close_lane()
        if self._busy:
            self._queue.append(event)
            return
        self._busy = True
        try:
            self._one(event)
            while self._queue:
                self._one(self._queue.popleft())
        except Exception as error:
            self.failed(error)
        finally:
            self._busy = False

    def grow(self, epoch: Epoch, launch: str, start: int, frame: Frame) -> bool:
        """Take the next tokens of the live attempt, which most frames are. False: only `feed` can tell what to do."""
        state = self._state
        if start != state.committed + self._ahead:
            return False
        known = self._goes_on
        if known is None or known[0] is not state or known[1] is not epoch or known[2] is not launch:
            if not self._only_grows(epoch, launch):
                return False
            self._goes_on = state, epoch, launch
            self._choose(whole=start == frame.start)
        if self._busy:
            return False
        ids = frame.ids
        self._ahead += len(ids)
        self._busy = True
        try:
            parts, reader = self.parts, self._repeats
            if reader is not None and frame.raw and len(parts) == 1 and parts[0] is reader and self.hold is None:
                self._take(ids)
                self._unread += len(ids)
                reader.repeat(frame, len(self.tokens), self.crc)
                if self._unread >= UNREAD:
                    self.read()
            else:
                self.read()
                self._take(ids)
                self._tell(ids, self.detok.feed(ids))
            while self._queue:
                self._one(self._queue.popleft())
        except Exception as error:
            self.failed(error)
        finally:
            self._busy = False
        return True

    def _only_grows(self, epoch: Epoch, launch: str) -> bool:
        return _straight(self._state, epoch, launch) and not self.core.recorder.on and self.job.logprobs is None

    def _choose(self, *, whole: bool) -> None:
        """Whether the text of the next tokens is needed. `whole`: the engine's frames have all of the answer."""
        only = self.parts[0] if len(self.parts) == 1 else None
        plain = whole and self.detok.plain and not self.note
        chosen = only if plain and isinstance(only, Part) and only.repeats else None
        if chosen is not self._repeats:
            self.read()
            self._repeats = chosen

    def open_lane(self, attempt: Attempt, lanes: dict[int, Lane], number: int) -> None:
        """Where `grow` would take the attempt's next frames, for one client who has all so far."""
        parts, frames = self.parts, attempt.upstream.frames
        if len(parts) != 1 or self.hold is not None or self.note or attempt.base + frames.count != len(self.tokens):
            return
        part = parts[0]
        if not isinstance(part, Part) or (transport := part.clear_socket()) is None:
            return
        if self._only_grows(attempt.epoch, attempt.launch):
            self._choose(whole=not attempt.base)
            ending = cast("GenerateSurface", part.surface).ending if self._repeats is not None else b""
            Lane(lanes, number, frames, self, part, transport, ending)

    def close_lane(self) -> None:
        if self.lane is not None:
            self.lane.close()

    def passed(self, count: int, crc: int, heard_at: float) -> None:
        """Its lane has added so many to `tokens`."""
        self._ahead += count
        self.crc, self.heard_at = crc, heard_at
        if self._repeats is not None:
            self._unread += count

    def read(self) -> None:
        """Make the text that was not needed before."""
        if self.lane is not None:
            self.lane.book()
        if self._unread:
            ids, self._unread = self.tokens[-self._unread :], 0
            text = self.detok.feed(ids)
            if self._repeats in self.parts:
                self._repeats.read(ids, text)

    def failed(self, error: Exception) -> None:
        """A bug of ours ends this stream, which may be in any state, and nothing else."""
        log.error("stream.failed", stream=self.id, exc_info=error)
        self._queue.clear()
        if self.ended.is_set():
            return
        with contextlib.suppress(Exception):
            self._one(ev.GatewayFailed(A_BUG))
        self.error = self.error or (ErrorType.INTERNAL, A_BUG)
        for part in self.parts:  # an end that was decided before may not have come so far
            part.fail(*self.error)
        if not self.ended.is_set():
            with contextlib.suppress(Exception):
                self.core.tell.record(self)
            self._close()

    def _one(self, event: ev.RequestEvent) -> None:
        now = self.core.now()
        self._state, effects = _step(self.state, event, now)
        recorder = self.core.recorder
        if recorder.on:
            recorder.step("request", self.id, now, event, effects)
        for effect in effects:
            self._execute(effect)

    def _execute(self, effect: ev.RequestEffect) -> None:
        if type(effect) is ev.Deliver:  # every request has the first four, and `match` takes its time for each case
            self._deliver(effect)
        elif type(effect) is ev.Record:
            self._record()
        elif type(effect) is ev.Dispatch:
            self._dispatch(effect)
        elif type(effect) is ev.SetTimer:
            self._set_timer(effect.name, effect.epoch, effect.delay)
        else:
            self._execute_rare(effect)

    def _execute_rare(self, effect: ev.RequestEffect) -> None:
        match effect:
            case ev.Drop(why, count):
                self.dropped += count
                self.core.dropped(why, count)
            case ev.AbortAttempt(epoch, launch, prefill):
                self._abort(epoch, {launch, prefill} - {""})
            case ev.Finish(reason):
                self.finished(reason, self._matched)
                self._tell_end(lambda part: part.finish(reason, self._matched, self._rest))
            case ev.Fail(error, message):
                self.error = (error, message)
                for part in self.parts:
                    part.fail(error, message)
            case ev.Silence():
                self.hush()
                self._close()
            case ev.Announce():
                self._announce(effect)

    def _record(self) -> None:
        core, phase = self.core, self._state.phase
        if phase in machine.TERMINAL:
            core.after(self._over)
            return
        core.tell.record(self)
        if phase is machine.Phase.DECODING:
            self.history.spoke(core.now(), self.heard_at)
            core.spoke(self)

    def _deliver(self, effect: ev.Deliver) -> None:
        ids = self._frame_ids
        self.read()
        if effect.skip or effect.count != len(ids):
            ids = ids[effect.skip : effect.skip + effect.count]
        self._take(ids)
        if (known := self.job.logprobs) is None:
            text = self.detok.feed(ids)
        else:
            known.commit(effect.skip, effect.count)
            text, offsets = self.detok.feed_each(ids)
            known.offsets += offsets
        self._tell(ids, text)

    def _take(self, ids: list[int]) -> None:
        """From now on these belong to the answer."""
        self.tokens += ids
        self.crc = crc_of(ids, self.crc)

    def _tell(self, ids: list[int], text: str) -> None:
        """Readers hear of the last tokens."""
        if (note := self.note) and self.parts:
            self.note = ""
        count, crc = len(self.tokens), self.crc
        if self.hold is not None:
            self.hold.tokens(ids, text, count, crc, note)
            return
        for part in self.parts:
            part.tokens(ids, text, count, crc, note)

    def _tell_end(self, tell: Callable[[Reader], None]) -> None:
        if self.hold is not None:
            self.hold.end(tell)
            return
        for part in self.parts:
            tell(part)

    # what another gateway had of it
    def restore(self, tokens: list[int]) -> None:
        """These were committed before the stream came here."""
        self.tokens, self.crc = tokens, crc_of(tokens)
        known = self.job.logprobs
        if known is None or len(known.offsets) == len(tokens):
            self.detok.feed(tokens)
        else:
            known.offsets = self.detok.feed_each(tokens)[1]

    def finished(self, reason: str, matched: str | int | None) -> None:
        self.read()
        self.finish_reason, self._matched = reason, matched
        self._rest = self.detok.finish(matched)

    def pause(self) -> None:
        """No more tokens come; nothing is decided yet."""
        if self.attempt is not None:
            self.attempt.close()
            self.attempt = None

    def hush(self) -> None:
        """Another gateway goes on with it: its clients find their connections closed, later ones are sent there."""
        self.error = (ErrorType.UNAVAILABLE, "another gateway goes on with this stream")
        for part in self.parts:
            part.cut()

    def let_go(self) -> None:
        """Another gateway may go on with it: clients are told to come back, and the record says nothing of an end."""
        for part in self.parts:
            part.fail(ErrorType.UNAVAILABLE, "this gateway stops: come back to the stream at another one", "moved")
        self.parts.clear()
        self.feed(ev.TermSeen(self.state.epoch.term + 1))

    # readers
    @property
    def text(self) -> str:
        """What may be shown of the committed tokens; without what came with the end."""
        self.read()
        text = self.detok.text
        return text[: len(text) - len(self._rest)] if self._rest else text

    def show(self, part: Part, position: int = 0) -> None:
        """Let `part` follow from `position` on: it gets at once what is committed, and the end if that was reached."""
        self.close_lane()
        tokens, text, crc, hold = self.tokens, self.text, self.crc, self.hold
        if hold is not None:
            tokens, text, crc = tokens[: hold.count], text[: hold.length], hold.crc
        if self._told:
            part.hear(self._told)
        if position:
            known = tokens[:position]
            before = text if position == len(tokens) else self.detok.again(known)
            part.knows(known, before)
            text = text[len(before) :]
        if position < len(tokens):
            note, self.note = self.note, ""
            part.tokens(tokens[position:], text, len(tokens), crc, note)
        if self.error is not None:
            part.fail(*self.error)
        elif self.finish_reason and (hold is None or not hold.ending):
            part.finish(self.finish_reason, self._matched, self._rest)
        elif hold is not None and hold.ending and hold.late:
            hold.refuse(part)
        else:
            self.parts.append(part)

    @property
    def wanted_elsewhere(self) -> bool:
        """The store should have it soon: its client may ask another gateway for it, or something has happened to it."""
        wishes, epoch = self.caller.wishes, self._state.epoch
        return wishes.resume or bool(wishes.key) or self.hold is not None or (epoch is not FIRST and epoch > FIRST)

    @property
    def why_failed(self) -> str:
        """As its record says it; "" for one that did not."""
        return f"{self.error[0]}: {self.error[1]}" if self.error else ""

    @property
    def whole_text(self) -> str:
        """With what came with the end."""
        self.read()
        return self.detok.text

    @property
    def shown(self) -> int:
        """Tokens that readers may know."""
        return len(self.tokens) if self.hold is None else self.hold.count

    def held(self, more: Callable[[], None]) -> Hold:
        """From now on readers are told only what the hold releases."""
        self.close_lane()
        self.hold = Hold(self.parts, len(self.tokens), self.crc, len(self.text), more)
        return self.hold

    def leave(self, part: Part) -> None:
        """The response that `part` belongs to is over, whoever ended it."""
        if part in self.parts:
            self.parts.remove(part)
        self.feed(ev.ReaderLeft())

    def hear(self, told: dict[str, Any]) -> None:
        """What the engine says beside the tokens, where a surface may show it."""
        self._told = told
        for part in self.parts:
            part.hear(told)

    # attempts
    def _dispatch(self, order: ev.Dispatch) -> None:
        epoch, recovering, self.bound_for = order.epoch, order.recovering, order.to
        if self.attempt is not None:
            self.attempt.close()
            self.attempt = None
        if recovering:
            self.history.left(self._state.lost, self.core.now(), self.heard_at)
        if self.tokens and (stop := self.detok.stopped(self.tokens)):
            # its last gateway had the token, and was gone before it heard or wrote that this was the end
            self._matched = stop
            self.feed(ev.NothingLeft(epoch, "stop"))
            return
        answer = self.core.dispatch(self, epoch, order.exclude, recovering=recovering, retry=order.retry)
        if isinstance(answer, Attempt):
            self.attempt = answer
            self.history.began(Tried(epoch, self.group, self.launch, self.node, time.time() * 1000.0, answer.base))
            self.replayed += answer.base if recovering else 0
            if answer.base:
                self.job.recomputed += len(self.job.prompt_ids) + answer.base
            self._dispatched_at = self.core.now()
            prefill = answer.prefill.launch if answer.prefill is not None else ""
            self.feed(ev.WorkerChosen(epoch, answer.launch, answer.base, prefill))
        else:
            self.feed(answer)

    def _abort(self, epoch: Epoch, launches: set[str]) -> None:
        if self.attempt is not None and self.attempt.epoch == epoch:
            self.attempt.close()
            self.attempt = None
        settles = self.state.epoch
        rid = engine_rid(self.id, epoch, self.core.incarnation)
        left = set(launches)

        def settled(launch: str) -> None:
            left.discard(launch)
            if not left:
                self.feed(ev.AbortSettled(settles))

        for launch in launches:
            self.core.engines.abort(launch, rid, partial(settled, launch))

    def _over(self) -> None:
        """Its clients were told before: the end has its price, and a short answer is all they wait for."""
        if not self.ended.is_set():
            try:
                self.core.tell.record(self)
            finally:
                self._close()

    def _close(self) -> None:
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        self._repeats = None
        if self.attempt is not None:
            self.attempt.close()
            self.attempt = None
        self.ended.set()
        self.core.forget(self)
        self.fence.lost = _nobody  # it would keep all of this alive until garbage is looked for

    def _set_timer(self, name: str, epoch: Epoch, delay: float) -> None:
        if (old := self._timers.pop(name, None)) is not None:
            old.cancel()
        if name == "retry":  # the next attempt is not sent at once
            self.history.left(self.state.lost, self.core.now(), self.heard_at)
        loop = asyncio.get_running_loop()
        self._timers[name] = loop.call_later(delay, self.feed, ev.TimerFired(name, epoch))

    def waited(self) -> float:
        """Seconds since the attempt was sent."""
        return self.core.now() - self._dispatched_at

    def _announce(self, said: ev.Announce) -> None:
        kind = said.kind
        fields: dict[str, Any] = {
            "stream": self.id,
            "attempt": self.state.epoch.attempt,
            "term": self.state.epoch.term,
            "committed": self.state.committed,
        }
        if kind in _SEAMS:
            self._frozen_at_ms = time.time() * 1000.0
            epoch = self.state.epoch
            how = f"taken-over term={epoch.term}" if epoch.attempt == 1 else f"migrated attempt={epoch.attempt}"
            self.note = f"infctl {how} at={self.state.committed}"
        if kind == "stream.resumed":
            fields["prefill_ms"] = round(self.waited() * 1000.0, 3)
            fields["replayed_tokens"] = len(self.job.prompt_ids) + (self.attempt.base if self.attempt else 0)
            fields["frozen_ms"] = round(time.time() * 1000.0 - self._frozen_at_ms, 3)
        self.core.tell.announce(kind, f"stream/{self.id}", said.launch, said.message, fields)
        self.core.chronicle.told(self, said)
