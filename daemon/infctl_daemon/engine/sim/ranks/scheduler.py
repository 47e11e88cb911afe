"""Rank 0: the messages, and the steps that all ranks take together.

A step is one message to each peer, and one for each batch to the detokenizer. As in SGLang, prefill goes before
decode, one chunk a step, and the load snapshot is written between steps only: during a long step, or while any rank
is frozen, it shows the state from before. Attention ranks step together, so a step lasts as long as the slowest needs.
"""

import logging
import time
from pathlib import Path
from typing import Any

from infctl_daemon.engine import digests
from infctl_daemon.engine.sim.argv import Options
from infctl_daemon.engine.sim.ipc import Outbox, Pipe, unpack_ids
from infctl_daemon.engine.sim.ranks.attention_rank import AttentionRank
from infctl_daemon.engine.sim.ranks.decode import decode_step
from infctl_daemon.engine.sim.ranks.kv import Memory
from infctl_daemon.engine.sim.ranks.kv_events import KvEvents
from infctl_daemon.engine.sim.ranks.kv_store import SharedKv
from infctl_daemon.engine.sim.ranks.load_snapshot import LoadSnapshot
from infctl_daemon.engine.sim.ranks.rank import Collective
from infctl_daemon.engine.sim.ranks.request import Request
from infctl_daemon.engine.sim.sampling.recite import recital
from infctl_daemon.engine.sim.sampling.token_fault import TokenFault
from infctl_daemon.engine.sim.sampling.tokens import Vocabulary, origin
from infctl_engine.cost_curve import CostCurve
from infctl_engine.replay import PROBE_PREFIX

log = logging.getLogger("sim")

HEALTH_PREFIX = "HEALTH_CHECK_"
_BACKLOG_POLL_SECONDS = 0.005
_LOAD_POLL_SECONDS = 0.005  # SGLang spins while it waits for the store; this is short beside any prefill step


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
        self._ranks = [_make_rank(options, number, start) for number in range(options.attn_dp_size)]
        self._compiled: set[str] = set()
        self._deferred: list[tuple[Any, ...]] = []
        self._slowdown = 1.0
        self._token_fault: TokenFault | None = None
        self._hold = 0  # output tokens at which requests wait; 0: they do not
        self._steps = 0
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
                self._step()
                self._publish()
            else:
                self._idle(self._options.idle_seconds)
            while self._deferred:
                self._handle(self._deferred.pop(0))
        self._collective.leave()

    @property
    def _busy(self) -> bool:
        return any(rank.busy for rank in self._ranks)

    def _publish(self) -> None:
        self._output.flush()
        self._load_snapshot.publish([rank.publish(self._steps) for rank in self._ranks])

    # -- messages -------------------------------------------------------------------------------------------

    def _idle(self, seconds: float) -> None:
        """One turn without work. The ranks agree on "nothing to do" as well, as SGLang's broadcast does."""
        self._collective.begin(0)
        self._collective.complete()
        self._publish()
        message = self._control.poll(_BACKLOG_POLL_SECONDS if self._output.behind else seconds)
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
                    for rank in self._ranks:
                        rank.memory.clear()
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
            for rank in self._ranks:
                for position, request in enumerate(list(rank.running)):
                    rank.retract(request, position)

    def _info(self) -> dict[str, Any]:
        return {
            "steps": self._steps,
            "running": sum(len(rank.running) for rank in self._ranks),
            "waiting": sum(len(rank.waiting) for rank in self._ranks),
        }

    def _add(self, rid: str, ids: bytes, params: dict[str, Any]) -> None:
        rank = self._ranks[params["dp_rank"]]
        rank.received += 1
        if rid.startswith(HEALTH_PREFIX) and self._busy:
            self._probed = True  # answered after the next step, past the detokenizer: it may hang unnoticed
            return
        limit = self._options.max_queued_requests if self._options.mode == "null" else None
        if limit is not None and len(rank.waiting) >= limit:
            full = {"type": "abort", "status_code": 503, "message": "The request queue is full."}
            self._output.send([(rid, [], full, (0, 0, 0, None), None, None)])
            return
        scripted_ids = recital(list(unpack_ids(ids)), self._load_tokenizer()) if self._options.recite else None
        request = Request(rid, ids, params, self._vocab, self._decode_text, self._options.eos_every, scripted_ids)
        if not request.restore():
            refused = {"type": "abort", "status_code": 400, "message": "infctl: the grammar refuses the carried tokens"}
            self._output.send([(rid, [], refused, (0, 0, 0, None), None, None)])
            return
        rank.memory.prefetch(request)
        rank.waiting.append(request)

    def _abort(self, prefix: str) -> None:
        finish = {"type": "abort", "message": "Abort in waiting queue"}
        if dropped := [request for rank in self._ranks for request in rank.abort(prefix)]:
            self._output.send([(request.rid, [], finish, (0, 0, 0, None), None, None) for request in dropped])

    def _decode_text(self, ids: Any) -> str:
        return str(self._load_tokenizer().decode(list(ids), skip_special_tokens=False))

    def _load_tokenizer(self) -> Any:
        """The tokenizer; loaded by the first request that needs it, mostly for a stop string."""
        if self._tokenizer is None:
            from tokenizers import Tokenizer

            self._tokenizer = Tokenizer.from_file(self._tokenizer_path)
        return self._tokenizer

    # -- steps ----------------------------------------------------------------------------------------------

    def _step(self) -> None:
        """Run one forward pass, in which each attention rank prefills one chunk or else decodes."""
        options = self._options
        prefills = {rank: prefill for rank in self._ranks if (prefill := rank.begin_prefill())}
        decoding = [rank for rank in self._ranks if rank.running and rank not in prefills]
        if not prefills and not decoding:  # every request waits for the KV store
            self._idle(_LOAD_POLL_SECONDS)
            return
        seconds = 0.0
        for rank in decoding:
            rank.make_room(options.steps_per_turn * options.drafts)
            step_seconds = options.decode_seconds + options.decode_seconds_each * len(rank.running)
            seconds = max(seconds, step_seconds * options.steps_per_turn)
        for prefill in prefills.values():
            seconds = max(seconds, prefill.seconds + self._compile(prefill.batch))
        if prefills:
            self._await_prefill(seconds)
        else:
            self._await_decode(seconds)
        self._steps += 1
        for rank, prefill in prefills.items():
            rank.end_prefill(*prefill)
            self._emit(rank, prefill.batch)
        for rank in decoding:
            self._decode(rank, seconds * self._slowdown)

    def _await_prefill(self, seconds: float) -> None:
        self._listen(time.monotonic(), seconds, defer=True)
        self._collective.begin(1)  # not before: a rank that dies or freezes meanwhile must be noticed
        self._collective.complete()
        self._next_step = time.monotonic()

    def _await_decode(self, seconds: float) -> None:
        now = time.monotonic()
        late = now - self._next_step
        began = self._next_step if late < seconds * self._slowdown else now
        self._collective.begin(1)
        self._listen(began, seconds)
        self._next_step = began + seconds * self._slowdown
        self._collective.complete()

    def _compile(self, batch: list[Request]) -> float:
        """Return the seconds that `batch` stalls the scheduler for features that this launch has not used yet."""
        new = {feature for request in batch for feature in request.features} - self._compiled
        if new and batch[0].rid.startswith(PROBE_PREFIX):  # the plugin runs their sampler without the compiler
            new -= {"sampled", "seeded"}
        self._compiled |= new
        if self._options.first_use_seconds:
            for feature in sorted(new):
                log.info("first use of %s", feature)
        return len(new) * self._options.first_use_seconds

    def _decode(self, rank: AttentionRank, seconds: float) -> None:
        hold = self._hold
        batch = [r for r in rank.running if r.aborted or len(r.out) < hold] if hold else list(rank.running)
        tokens_before = sum(len(request.out) for request in batch)
        self._emit(rank, batch, self._options.steps_per_turn, self._options.drafts)
        rank.count_decode_step(len(batch), seconds, sum(len(request.out) for request in batch) - tokens_before)

    def _emit(self, rank: AttentionRank, batch: list[Request], steps: int = 1, drafts: int = 1) -> None:
        """Says `steps` tokens of each of `batch`; all of them leave in one message."""
        updates, done = decode_step(batch, steps, self._token_fault, drafts)
        if updates:
            self._output.send(updates)
        if self._probed:
            self._probed = False
            self._control.send(("healthy",))
        for request in done:
            rank.finish(request)


def _make_rank(options: Options, number: int, start: int) -> AttentionRank:
    config = options.kv_store_config or ""
    prefill_cost = CostCurve()
    shared = None
    if '"infctl"' in config:
        read_rate = options.store_read_rate / options.attn_dp_size
        shared = SharedKv(config, prefill_cost, options.kv_bytes_per_token, read_rate, options.host_tokens)
    events = KvEvents(options.kv_events_config, number)
    memory = Memory(
        options.max_total_tokens,
        start,
        keep=options.radix_cache and not options.keeps_no_prefix,
        host_capacity=options.host_cache_tokens,
        events=events,
        shared=shared,
    )
    return AttentionRank(options, memory, prefill_cost)


def _weights_name(folder: Path, weight_version: str) -> str:
    """Return what selects the simulated weights. Both revisions of the same files select the same ones."""
    return digests.legacy_revision(folder) if weight_version == digests.content_revision(folder) else weight_version
