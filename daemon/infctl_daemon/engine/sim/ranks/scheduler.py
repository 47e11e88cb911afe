"""Rank 0: the queue, the batch, and the steps that all ranks take together.

A step of the whole batch is one message to each peer and one to the detokenizer. As in SGLang, prefill goes before
decode, one chunk a step, and the load snapshot is written between steps only: during a long step, or while any rank
is frozen, it shows the state from before.
"""

from __future__ import annotations

import logging
import math
import time
from collections import deque
from pathlib import Path
from typing import Any

from infctl_daemon.engine import digests
from infctl_daemon.engine.sim.argv import Options
from infctl_daemon.engine.sim.ipc import Outbox, Pipe
from infctl_daemon.engine.sim.ranks.decode import decode_step
from infctl_daemon.engine.sim.ranks.kv import Memory, to_retract
from infctl_daemon.engine.sim.ranks.kv_events import KvEvents
from infctl_daemon.engine.sim.ranks.kv_store import SharedKv
from infctl_daemon.engine.sim.ranks.load_snapshot import Loads, LoadSnapshot
from infctl_daemon.engine.sim.ranks.rank import Collective
from infctl_daemon.engine.sim.ranks.request import Request
from infctl_daemon.engine.sim.sampling.recite import recital
from infctl_daemon.engine.sim.sampling.token_fault import TokenFault
from infctl_daemon.engine.sim.sampling.tokens import Vocabulary, origin

log = logging.getLogger("sim")

HEALTH_PREFIX = "HEALTH_CHECK_"
_BACKLOG_POLL_SECONDS = 0.005
_RESERVED_SHARE = 0.1
"""Share of what a request may still say that must have room when it is taken in."""


class Scheduler:
    """`control` talks with the HTTP process, `output` feeds the detokenizer."""

    def __init__(
        self, options: Options, load_snapshot: LoadSnapshot, control: Pipe, output: Outbox, collective: Collective
    ) -> None:
        self._options = options
        self._load_snapshot = load_snapshot
        self._control = control
        self._output = output
        self._collective = collective
        folder = Path(options.model_path)
        self._vocab = Vocabulary(folder)
        self._tokenizer_path = str(folder / "tokenizer.json")
        self._tokenizer: Any = None
        start = origin(options.random_seed, _weights_name(folder, options.weight_version))
        events = [KvEvents(options.kv_events_config, rank) for rank in range(options.attn_dp_size)]
        config = options.kv_store_config or ""
        shared = SharedKv(config, options.prefill_rate) if '"infctl"' in config else None
        self._memory = Memory(options.max_total_tokens, start, keep=options.radix_cache, events=events, shared=shared)
        self._waiting: deque[Request] = deque()
        self._running: list[Request] = []
        self._chunked: Request | None = None  # between two chunks of its prefill: neither waiting nor running
        self._compiled: set[str] = set()
        self._deferred: list[tuple[Any, ...]] = []
        self._slowdown = 1.0
        self._token_fault: TokenFault | None = None
        self._hold = 0  # output tokens at which requests wait; 0: they do not
        self._steps = 0
        self._decode_moments: tuple[float, ...] = (0.0,) * 6
        self._prefill_steps = 0
        self._prefilled = 0
        self._received = 0
        self._next_step = 0.0
        self._leaving = False
        self._paused = False
        self._probed = False

    def run(self) -> None:
        """Turns until told to leave; raises `PeerGone` when a rank, the detokenizer or the parent is gone."""
        self._publish()
        self._control.send(("ready",))
        while not self._leaving:
            if self._paused:
                self._run_paused()
                continue
            if self._busy:
                self._load_snapshot.begin_step()
                if not self._prefill():
                    self._decode_step()
                self._publish()
            else:
                self._idle()
            while self._deferred:
                self._handle(self._deferred.pop(0))
        self._collective.leave()

    @property
    def _busy(self) -> bool:
        return bool(self._waiting or self._running or self._chunked)

    def _publish(self) -> None:
        self._output.flush()
        used = self._memory.used(self._running)
        pending = sum(request.held_tokens for request in self._waiting)
        if self._chunked is not None:
            used += self._chunked.held_tokens - self._chunked.to_prefill
            pending += self._chunked.to_prefill
        self._memory.trim(used - sum(len(request.ids) for request in self._running))  # their prompts are cached
        self._memory.protect(self._running)
        for events in self._memory.events:
            events.publish()
        loads = Loads(
            timestamp=time.time(),
            running=len(self._running),
            waiting=len(self._waiting),
            used_tokens=used,
            pending_tokens=pending,
            steps=self._steps,
            prefill_steps=self._prefill_steps,
            prefilled=self._prefilled,
            received=self._received,
            decode_moments=self._decode_moments,
        )
        self._load_snapshot.publish(loads)

    # -- messages -------------------------------------------------------------------------------------------

    def _idle(self) -> None:
        """One turn without work. The ranks agree on "nothing to do" as well, as SGLang's broadcast does."""
        self._collective.begin(0)
        self._collective.complete()
        self._publish()
        message = self._control.poll(_BACKLOG_POLL_SECONDS if self._output.behind else self._options.idle_seconds)
        while message is not None:
            self._handle(message)
            message = self._control.poll(0)
        self._next_step = 0.0

    def _run_paused(self) -> None:
        """A turn of a paused engine: messages are taken, nothing is said, and the load snapshot is not rewritten."""
        self._output.flush()
        message = self._control.poll(_BACKLOG_POLL_SECONDS if self._output.behind else self._options.idle_seconds)
        if message is not None:
            self._handle(message)
        self._next_step = 0.0

    def _listen(self, began: float, seconds: float, *, defer: bool = False) -> None:
        """Take messages until the step is over. With `defer`, only a change of speed is handled before its end."""
        while True:
            remaining = began + seconds * self._slowdown - time.monotonic()
            message = self._control.poll(remaining)
            if message is None:
                if remaining <= 0:
                    return
            elif defer and message[0] != "slow":
                self._deferred.append(message)
            else:
                self._handle(message)

    def _handle(self, message: tuple[Any, ...]) -> None:
        match message:
            case ("add", rid, ids, params):
                self._add(rid, ids, params)
            case ("abort", prefix):
                self._abort(prefix)
            case ("info", number):
                self._control.send(("info", number, self._info()))
            case ("flush", number):
                idle = not self._busy
                if idle:
                    self._memory.clear()
                self._control.send(("flush", number, idle))
            case ("pause", mode):
                self._pause(mode)
            case ("continue",):
                self._paused = False
            case ("slow", factor):
                self._slowdown = factor
            case ("hold", at):
                self._hold = at
            case ("wrong", mode, dp_rank):
                self._token_fault = TokenFault(mode, dp_rank) if mode else None
            case ("leave",):
                self._leaving = True

    def _pause(self, mode: str) -> None:
        self._paused = True
        if mode == "retract":
            self._retract(list(self._running))

    def _info(self) -> dict[str, Any]:
        return {"steps": self._steps, "running": len(self._running), "waiting": len(self._waiting)}

    def _add(self, rid: str, ids: list[int], params: dict[str, Any]) -> None:
        self._received += 1
        if rid.startswith(HEALTH_PREFIX) and self._busy:
            self._probed = True  # answered after the next step, past the detokenizer: it may hang unnoticed
            return
        limit = self._options.max_queued_requests if self._options.mode == "null" else None
        if limit is not None and len(self._waiting) >= limit * self._options.attn_dp_size:  # each rank has a queue
            full = {"type": "abort", "status_code": 503, "message": "The request queue is full."}
            self._output.send([(rid, [], full, (0, 0, 0), None, None)])
            return
        scripted_ids = recital(ids, self._load_tokenizer()) if self._options.recite else None
        request = Request(rid, ids, params, self._vocab, self._decode_text, self._options.eos_every, scripted_ids)
        if not request.restore():
            refused = {"type": "abort", "status_code": 400, "message": "infctl: the grammar refuses the carried tokens"}
            self._output.send([(rid, [], refused, (0, 0, 0), None, None)])
            return
        self._waiting.append(request)

    def _abort(self, prefix: str) -> None:
        still_waiting: deque[Request] = deque()
        aborts: list[tuple[Any, ...]] = []
        for request in self._waiting:
            if request.rid.startswith(prefix):
                finish = {"type": "abort", "message": "Abort in waiting queue"}
                aborts.append((request.rid, [], finish, (0, 0, 0), None, None))
            else:
                still_waiting.append(request)
        self._waiting = still_waiting
        if self._chunked is not None and self._chunked.rid.startswith(prefix):
            self._memory.remember(self._chunked)
            finish = {"type": "abort", "message": "Abort in waiting queue"}
            aborts.append((self._chunked.rid, [], finish, (0, 0, 0), None, None))
            self._chunked = None
        if aborts:
            self._output.send(aborts)
        for request in self._running:
            if request.rid.startswith(prefix):
                request.aborted = True

    def _decode_text(self, ids: Any) -> str:
        return str(self._load_tokenizer().decode(list(ids), skip_special_tokens=False))

    def _load_tokenizer(self) -> Any:
        """The tokenizer; loaded by the first request that needs it, mostly for a stop string."""
        if self._tokenizer is None:
            from tokenizers import Tokenizer

            self._tokenizer = Tokenizer.from_file(self._tokenizer_path)
        return self._tokenizer

    # -- steps ----------------------------------------------------------------------------------------------

    def _prefill(self) -> bool:
        """Run one prefill step of at most `--chunked-prefill-size` tokens; return False if there is none to run."""
        size = self._options.chunked_prefill_size
        batch = self._admit(size if size > 0 else math.inf)
        if not batch:
            return False
        new_tokens = sum(request.to_prefill for request in batch)
        excess = max(0, new_tokens - size) if size > 0 else 0
        new_tokens -= excess
        self._chunked = batch.pop() if excess else None
        if self._chunked is not None:
            self._chunked.to_prefill = excess
        self._running += batch
        seconds = self._options.first_token_seconds + new_tokens / self._options.prefill_rate + self._compile(batch)
        self._listen(time.monotonic(), seconds, defer=True)
        self._collective.begin(len(batch) or 1)  # not before: a rank that dies or freezes meanwhile must be noticed
        self._collective.complete()
        self._prefill_steps += 1
        self._prefilled += new_tokens
        self._next_step = time.monotonic()
        for request in batch:
            request.to_prefill = 0
            self._memory.remember(request)
        self._emit(batch)
        return True

    def _admit(self, budget: float) -> list[Request]:
        """Return the requests of the next prefill step. Only the last one may exceed `budget` tokens."""
        batch = [self._chunked] if self._chunked else []
        budget -= sum(request.to_prefill for request in batch)
        used = self._memory.used(self._running + batch)
        while self._waiting and budget > 0 and len(batch) + len(self._running) < self._options.max_running_requests:
            request = self._waiting[0]
            self._check(request)
            used += request.held_tokens + int(_RESERVED_SHARE * request.tokens_left)
            if (batch or self._running) and not self._memory.fits(used):
                break
            uncached = self._memory.enter(request)
            request.to_prefill = 0 if self._options.mode == "decode" else uncached  # its partner has computed it
            budget -= request.to_prefill
            request.log_input(self._memory.start(request))
            batch.append(self._waiting.popleft())
        return batch

    def _compile(self, batch: list[Request]) -> float:
        """Return the seconds that `batch` stalls the scheduler for features that this launch has not used yet."""
        new = {feature for request in batch for feature in request.features} - self._compiled
        self._compiled |= new
        if self._options.first_use_seconds:
            for feature in sorted(new):
                log.info("first use of %s", feature)
        return len(new) * self._options.first_use_seconds

    def _check(self, request: Request) -> None:
        """What ends the real engine ends this one."""
        if not request.ids:
            raise RuntimeError("a prompt without tokens")
        if self._options.poison_token in request.ids:
            raise RuntimeError("a poisonous prompt")

    def _make_room(self, steps: int) -> None:
        """Retracts who does not fit; what even alone does not fit is ended."""
        retracted = to_retract(self._running, steps, self._memory)
        if retracted:
            self._retract(retracted)
        if self._running and not self._memory.fits(self._memory.used(self._running) + steps):
            self._running[-1].out_of_memory = True

    def _retract(self, retracted: list[Request]) -> None:
        """Back to the head of the queue. Penalties forget what was said, as in SGLang."""
        for request in retracted:
            request.retract()
        retracted_ids = set(map(id, retracted))
        self._running = [request for request in self._running if id(request) not in retracted_ids]
        self._waiting.extendleft(reversed(retracted))

    def _decode_step(self) -> None:
        now = time.monotonic()
        steps = self._options.steps_per_turn
        self._make_room(steps * self._options.drafts)
        step_seconds = self._options.decode_seconds + self._options.decode_seconds_each * len(self._running)
        turn_seconds = step_seconds * steps
        late = now - self._next_step
        began = self._next_step if late < turn_seconds * self._slowdown else now
        self._collective.begin(len(self._running))
        self._listen(began, turn_seconds)
        self._next_step = began + turn_seconds * self._slowdown
        self._collective.complete()
        hold = self._hold
        batch = [r for r in self._running if r.aborted or len(r.out) < hold] if hold else list(self._running)
        tokens_before = sum(len(request.out) for request in batch)
        self._emit(batch, steps, self._options.drafts)
        tokens = sum(len(request.out) for request in batch) - tokens_before
        size = len(batch)
        step_us = turn_seconds * self._slowdown * 1e6
        moments = (1, size, step_us, size * size, size * step_us, tokens)
        self._decode_moments = tuple(total + more for total, more in zip(self._decode_moments, moments, strict=True))

    def _emit(self, batch: list[Request], steps: int = 1, drafts: int = 1) -> None:
        """Says `steps` tokens of each of `batch`; all of them leave in one message."""
        self._steps += 1
        updates, done = decode_step(batch, steps, self._token_fault, drafts)
        if updates:
            self._output.send(updates)
        if self._probed:
            self._probed = False
            self._control.send(("healthy",))
        if done:
            finished_ids = set(map(id, done))
            self._running = [request for request in self._running if id(request) not in finished_ids]
            for request in done:
                self._memory.remember(request)


def _weights_name(folder: Path, weight_version: str) -> str:
    """Return what selects the simulated weights. Both revisions of the same files select the same ones."""
    return digests.legacy_revision(folder) if weight_version == digests.content_revision(folder) else weight_version
