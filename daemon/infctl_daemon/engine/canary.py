"""The model canary: runs one real generation and compares it with the pool's known answer.

An endpoint is published only after its engine gives the answer that the pool's groups agree on (R2). The first answer
is provisional until a second group confirms it, and a group serving on a provisional answer rechecks whether it was
outvoted. A store outage changes nothing (R5). Answers that differ only at near ties are the same answer (ADR 18).

A prefill worker generates one token, which is compared within its role. A decode worker has no KV cache on its own, so
it only has to respond. Templates that differ in their arithmetic, such as the dtype, each have their own answer.
"""

import asyncio
import contextlib
import hashlib
import os
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from infctl.domain.engine.flags import value_of
from infctl.domain.errors import Rejected, StoreError
from infctl.domain.group.canary_quorum import Quorum, Vote, VoteResult, is_tied
from infctl.domain.model import Role
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl.store.records.cluster import GroupSpec, PoolSpec
from infctl.store.stamp import now_text
from infctl_daemon.engine import identity, known_answer
from infctl_daemon.engine.canary_run import CanaryRun
from infctl_daemon.engine.client import EngineClient
from infctl_daemon.engine.embedding_canary import EmbeddingCanaryRun, count_numbers
from infctl_daemon.engine.identity import ModelIdentity
from infctl_daemon.engine.known_answer import CanaryRequest

LOOKUP_TIMEOUT = 1.0
# Flags that may change correct output by more than rounding. If any other does, the template is broken.
_ARITHMETIC = (
    "--dtype", "--quantization", "--kv-cache-dtype", "--torchao-config", "--modelopt-quant", "--attention-backend",
    "--prefill-attention-backend", "--decode-attention-backend", "--moe-runner-backend", "--device",
)  # fmt: skip

# emits an event, like `EventWriter.emit`
EmitEvent = Callable[..., None]


@dataclass(frozen=True, slots=True)
class WrongAnswer:
    """The canary ran and failed."""

    why: str


def _short_hash(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:8]


def arithmetic(spec: GroupSpec) -> str:
    """Return a hash of the template's settings that may change correct output; "" for a hand-written group."""
    flag_values = [value_of(spec.engine_args, flag) for flag in _ARITHMETIC]
    settings = (flag_values, spec.tp, spec.ep, spec.deterministic)
    return _short_hash(settings) if spec.template_hash else ""


@dataclass(slots=True)
class Canary:
    """One launch's canary. `check` sets `expected`, against which later answers are compared."""

    engine: EngineClient
    model: ModelIdentity
    pool: PoolSpec
    node: str
    input_ids: list[int] | None = None
    expected: tuple[int, ...] = ()
    group: str = ""
    emit: EmitEvent | None = None
    confirmed: bool = False
    source: str = ""
    role: Role = Role.UNIFIED
    arithmetic: str = ""
    dp: int = 1
    use_logprobs: bool = True
    dummy_weights: bool = False  # for benchmarks; their logits may be flat
    # one for the launch, so that an engine that caches canaries after all holds them only once
    _salt: str = field(default_factory=lambda: os.urandom(16).hex())
    _answer_location: tuple[Store, str] | None = None

    async def _encode_prompt(self) -> list[int]:
        if self.input_ids is None:
            ids = await asyncio.to_thread(identity.encode, self.model.tokenizer, self.pool.canary_prompt)
            self.input_ids = [token for token in ids if not self.model.vocab_size or token < self.model.vocab_size] or [
                1
            ]
        return self.input_ids

    async def _new_run(self, timeout: float) -> CanaryRun:
        loads = await self.engine.loads(timeout)
        make_run = partial(EmbeddingCanaryRun, text=self.pool.canary_prompt) if self.engine.task else CanaryRun
        return make_run(
            engine=self.engine,
            revision=self.model.revision,
            prompt=await self._encode_prompt(),
            tokens=self.tokens,
            ranks=max(self.dp, len(loads.stamps)),  # --attn-dp-size adds some
            salt=self._salt,
            timeout=timeout,
            use_logprobs=self.use_logprobs,
        )

    @property
    def tokens(self) -> int:
        """The number of tokens to generate."""
        if self.engine.task:
            return count_numbers(self.engine.task)
        return 1 if self.role is Role.PREFILL else self.pool.canary_tokens

    @property
    def _canary_request(self) -> CanaryRequest:
        model = self.model
        ids = tuple(self.input_ids or ())
        if self.arithmetic or self.engine.task:
            revision = f"{model.published}+{self.arithmetic}{self.engine.task}"
            if model.dense_digest:  # an answer that 0.4.0 stored may be one without these layers
                revision += f"+{_short_hash(model.dense_digest)}"
            if operator_ids := self._operator_answer():
                revision += f"+{_short_hash(operator_ids)}"  # it must not bind the other side of a rollout
            return CanaryRequest(revision, ids, self.tokens)
        return CanaryRequest(model.published, ids, self.tokens, model.legacy, model.legacy_exact)

    def _operator_answer(self) -> tuple[int, ...]:
        """Return the answer in the pool's specification, if it applies to this revision."""
        applies = self.model.is_named(self.pool.canary_revision)
        return tuple(self.pool.canary_answer[: self.tokens]) if applies else ()

    async def check(self, store: Store, keys: Keys, timeout: float, started_at: str = "") -> WrongAnswer | None:
        """Return None if the answer matches the pool's. Raises StoreError, or NotReady if the engine is silent."""
        try:
            return await self._check(await self._new_run(timeout), store, keys, started_at)
        except Rejected as error:
            return WrongAnswer(error.message)

    async def _check(self, run: CanaryRun, store: Store, keys: Keys, started_at: str) -> WrongAnswer | None:
        await run.ask_ranks()
        ids = run.answers[0]
        if len(ids) != self.tokens:
            return WrongAnswer(f"generated {len(ids)} tokens instead of {self.tokens}")
        if self.role is Role.DECODE:
            return None
        if not self.dummy_weights and await run.has_degenerate_logits():
            return WrongAnswer(f"answered {list(ids)} from NaN or flat logits; check the weights and the dtype")
        if (rank := await run.find_wrong_rank(ids)) is not None:
            return WrongAnswer(f"data-parallel rank {rank} answered {list(run.answers[rank])}, rank 0 {list(ids)}")
        key = keys.pool_answer(self.pool.name, self.role)
        vote = Vote(self.group or self.node, ids, now_text(), started_at)
        verdict = await known_answer.record_vote(
            store, key, self._canary_request, vote, self._operator_answer(), f"node/{self.node}", run.matches
        )
        self._emit_vote_event(verdict, vote)
        if not verdict.right and not is_tied(verdict.quorum, vote.group):
            setting = "answer" if verdict.quorum.by_operator else "prompt"
            mismatch = self._describe_mismatch(ids, verdict.quorum.ids, verdict.quorum.source)
            return WrongAnswer(f"{mismatch}; if new settings explain that, change the pool's spec.canary.{setting}")
        self._answer_location = (store, key)
        self._adopt(verdict.quorum if verdict.right else Quorum(ids, voices=(vote,)))
        return None

    def resume(self, expected: tuple[int, ...], store: Store, keys: Keys) -> None:
        """Restore the expected answer of an adopted launch. Its confirmation is looked up later."""
        self.expected = expected
        self._answer_location = (store, keys.pool_answer(self.pool.name, self.role))

    def _adopt(self, answers: Quorum) -> None:
        self.expected = answers.ids
        self.confirmed = answers.confirmed
        self.source = answers.source

    def _describe_mismatch(self, ids: tuple[int, ...], known: tuple[int, ...], source: str) -> str:
        subject = f"group/{self.group} " if self.group else ""
        return f"{subject}answered {list(ids)}, the pool's known answer is {list(known)}, {source}"

    def _emit_vote_event(self, verdict: VoteResult, vote: Vote) -> None:
        kind = known_answer.event_of(verdict.effect)
        if not kind or self.emit is None:
            return
        known = verdict.quorum
        message = f"{list(known.ids)}, {known.source}"
        if not verdict.right:
            message = f"group/{vote.group} answered {list(vote.ids)}, the known answer is {message}"
        elif known.refused:
            message += f"; refused: {', '.join(f'group/{refused.group}' for refused in known.refused)}"
        self.emit(kind, f"pool/{self.pool.name}", message=message, group=vote.group, revision=self.model.published)

    async def _refresh(self) -> None:
        """Switch to the pool's answer if it has been confirmed since."""
        if self._answer_location is None:
            return
        store, key = self._answer_location
        with contextlib.suppress(StoreError):
            known = await known_answer.read_answer(store, key, self._canary_request, LOOKUP_TIMEOUT)
            if known is not None and known.confirmed:
                self._adopt(known)

    async def recheck(self, timeout: float) -> WrongAnswer | None:
        """Return None if every rank of a serving launch gives `expected`, or responds if there is no such answer.

        Raises NotReady, or Rejected with reason `Shed` (the engine is full) or `WrongRevision` (other weights).
        """
        run = await self._new_run(timeout)
        if not self.expected:
            await run.ask_ranks()
            return None
        if not self.confirmed:
            await self._refresh()
        rank = await run.find_wrong_rank(self.expected)
        if rank is None:
            return None
        rank_note = f" (data-parallel rank {rank})" if run.ranks > 1 else ""
        return WrongAnswer(self._describe_mismatch(run.answers[rank], self.expected, self.source) + rank_note)
