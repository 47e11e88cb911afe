"""Prepares a request for a variant of its model: renders or encodes the prompt, and checks it against the model.

While a pool holds several variants, a request is prepared for one, and for another only if that one cannot take it.
"""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from infctl.domain.engine.embedding import TASK_PATHS
from infctl.domain.model import CONTINUED, Contract, Variant
from infctl.domain.request.events import ErrorType
from infctl.domain.request.replay import context_needed, replayability
from infctl.domain.routing.admission import QueueKey, expected_cost
from infctl.domain.routing.fair_queue import Waiter
from infctl_daemon.gateway.errors import ClientError, invalid
from infctl_daemon.gateway.journal.prompt_record import blocker
from infctl_daemon.gateway.request.context import RequestContext
from infctl_daemon.gateway.request.embedding import make_embedding_job
from infctl_daemon.gateway.request.generation import GenerationJob, RequestBatch
from infctl_daemon.gateway.request.options import JournalMode
from infctl_daemon.gateway.request.prepared import PreparedRequest, RecoveryContract, ServedVariant, weakest
from infctl_daemon.gateway.request.size_limits import MAX_PROMPT_TOKENS, check_at_most, yield_after
from infctl_daemon.gateway.request.tokenize import encode
from infctl_daemon.gateway.request.validation import validate_all
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.routing.variants import Variants
from infctl_daemon.gateway.scheduler.admission import Admission
from infctl_daemon.gateway.scheduler.prefix_lookup import hash_prompt
from infctl_daemon.gateway.streams.stream import Stream

Prepare = Callable[[ServedVariant], Awaitable[PreparedRequest]]
_NO_BEAMS = (None, 0, 1, "0", "1")  # a beam search has no output before its end, even if streamed
ADMISSIONS = 3  # times that a request is admitted, if the variants keep changing while it waits


async def prepare(
    table: RoutingTable,
    journal: JournalMode,
    caller: RequestContext,
    api: str,
    arrived_at: float,
    batch: RequestBatch,
    served: ServedVariant,
) -> PreparedRequest:
    """Prepare a request for one variant. `journal` is the default for resumable ones. Raises ClientError."""
    if api in TASK_PATHS:
        jobs = [make_embedding_job(batch.answers[0], served.record)]
        contracts = [(Contract.RESTART_ONLY, api)]
        why_not = "not-continuable"
        return PreparedRequest(caller, api, served, batch, jobs, contracts, JournalMode.OFF, why_not, arrived_at)
    jobs = await _jobs(batch, served, seed_requests=any(pool.seed_requests for pool in table.pools_of(batch.model)))
    workers = table.candidates()
    contracts = [
        replayability(
            job.sampling,
            deterministic=workers.deterministic(batch.model),
            adapter=table.has_adapter(batch.model, job.adapter),
            capabilities=workers.capabilities(batch.model, served.variant),
            unseen=not batch.stream or job.request.sampling.get("beam_width") not in _NO_BEAMS,
        )
        for job in jobs
    ]
    contract, why = weakest(contracts)
    if caller.options.recovery_required and contract not in CONTINUED:
        message = f"recovery is required, and this request could not be continued on another worker: {why}"
        raise invalid(message, "recovery", code="recovery_impossible")
    if batch.background:
        caller = dataclasses.replace(caller, options=dataclasses.replace(caller.options, resume=True))
    mode = caller.options.journal or (journal if caller.options.resume else JournalMode.OFF)
    if batch.numbered and mode is JournalMode.INTERVAL:
        mode = JournalMode.SYNC  # a sequence number has no checksum to show that regenerated tokens differ
    why_not = "journal-off" if mode is JournalMode.OFF else blocker(batch, jobs, contract)
    return PreparedRequest(caller, api, served, batch, jobs, contracts, mode, why_not, arrived_at)


async def _jobs(batch: RequestBatch, served: ServedVariant, *, seed_requests: bool) -> list[GenerationJob]:
    record = served.record
    tokenizer = served.tokenizer
    each = batch.per_prompt
    prompts = [request.prompt for request in batch.answers[::each]]
    texts = [one for one in prompts if isinstance(one, str)]
    new = min((request.max_new or 0) * request.limit_given for request in batch.answers) if texts else 0
    encoded = iter(
        await encode(tokenizer, texts, record.context_length, new, affixes=record.prompt_affixes) if texts else ()
    )
    jobs: list[GenerationJob] = []
    tokens = 0
    for prompt in prompts:
        ids = next(encoded) if isinstance(prompt, str) else prompt
        answers = batch.answers[len(jobs) : len(jobs) + each]
        await yield_after(len(ids))
        made = validate_all(answers, ids, record, random.getrandbits(30), seed_requests=seed_requests)
        tokens += len(ids) * each
        check_at_most(tokens, MAX_PROMPT_TOKENS, "prompt tokens across all choices", "n")
        await yield_after(len(ids))
        for job in made:
            job.blocks = hash_prompt(made[0])
        await yield_after(len(ids))
        if batch.echo:
            text = prompt if isinstance(prompt, str) else str(tokenizer.decode(ids, skip_special_tokens=True))
            for job in made:
                job.text = text
        jobs += made
    return jobs


def _terms(prepared: PreparedRequest) -> tuple[object, ...]:
    """Return what a response that has begun depends on: whether it can be recovered and journalled, and is parsed."""
    return weakest(prepared.contracts)[0], prepared.blocker, prepared.batch.parsing is None


class PreparedVariants:
    """One request, as prepared for each variant so far."""

    def __init__(
        self,
        table: RoutingTable,
        variants: Variants,
        admission: Admission,
        model: str,
        pin: str,
        timeout: float,
        prepare: Prepare,
        choose_variant: Callable[[PreparedRequest], Variant],
    ) -> None:
        self._table = table
        self._variants = variants
        self._admission = admission
        self._model = model
        self._pin = pin
        self._timeout = timeout
        self._prepare = prepare
        self._choose_variant = choose_variant
        self._made: dict[Variant, PreparedRequest | ClientError] = {}
        self.current: PreparedRequest | None = None  # the one that runs
        self.switching = False  # its running streams are being prepared for another variant

    async def best(self) -> PreparedRequest:
        """Prepare for the first variant with capacity, else any that accepts the request. Raises ClientError."""
        variants = self._variants.of(self._model, self._pin)
        if len(variants) > 1 and any(served.record.pool in self._table.trials for served in variants):
            # By load alone, a conversation would change sides at every turn and the new groups would only prefill.
            draft = await self._make(variants[0])
            if isinstance(draft, PreparedRequest):
                chosen = self._choose_variant(draft)
                variants = sorted(variants, key=lambda served: served.variant != chosen)
        made = []
        for served in variants:
            made.append(one := await self._make(served))
            if isinstance(one, PreparedRequest) and (len(variants) == 1 or self._has_room(one)):
                return one
        if usable := [one for one in made if isinstance(one, PreparedRequest)]:
            return usable[0]
        errors = [one for one in made if isinstance(one, ClientError)]
        self._made.clear()  # the error's traceback refers to this object
        raise max(errors, key=lambda error: error.status, default=self._variants.unavailable(self._model))

    async def _make(self, served: ServedVariant) -> PreparedRequest | ClientError:
        if (made := self._made.get(served.variant)) is None:
            try:
                made = await self._prepare(served)
            except ClientError as error:
                if error.error is ErrorType.DEADLINE:
                    raise  # a render that timed out goes to no other worker
                made = error.with_traceback(None)
            self._made[served.variant] = made
        return made

    async def admit(self, prepared: PreparedRequest) -> PreparedRequest:
        """Wait until a variant has capacity, and return the request for it. Dispatch that without yielding.

        Raises ClientError.
        """
        caller = prepared.caller
        jobs = prepared.jobs
        tokens = sum(job.prompt_tokens for job in jobs[:: prepared.batch.per_prompt])
        cost = sum(expected_cost(job.prompt_tokens, job.sampling.max_new) for job in jobs)
        waiter = Waiter(caller.tenant, len(jobs), tokens, cost, prepared.arrived_at)
        for left in reversed(range(ADMISSIONS)):
            key = self._queue_key(prepared)
            before = self._variants.of(self._model, self._pin)
            await self._admission.enter(key, waiter, self._timeout)
            if (
                len(before) == 1
                and before[0] is prepared.served
                and self._variants.of(self._model, self._pin) is before
            ):
                break
            made = (one for one in (prepared, *self._made.values()) if isinstance(one, PreparedRequest))
            if (found := next(filter(self._has_room, made), None)) is not None:
                prepared = found
                break
            if left:
                prepared = await self.best()
        self.current = prepared
        return prepared

    def reject(self, error: ClientError) -> bool:
        """Rule out the current variant, and return whether another one is left to try."""
        if self.current is not None:
            self._made[self.current.served.variant] = error.with_traceback(None)
        return not all(self.refused(one.variant) for one in self._variants.of(self._model, self._pin))

    def refused(self, variant: Variant) -> bool:
        return isinstance(self._made.get(variant), ClientError)

    async def for_variant(self, variant: Variant) -> PreparedRequest | None:
        """Return the request for a variant, if it can replace the current one in a response. Raises ClientError."""
        served = next((one for one in self._variants.of(self._model) if one.variant == variant), None)
        if served is None or self.current is None:
            return None
        made = await self._make(served)
        if isinstance(made, ClientError):
            if made.error is ErrorType.UNAVAILABLE:
                self._made.pop(variant, None)  # worth another try
        elif _terms(made) == _terms(self.current):
            return made
        else:
            self._made[variant] = invalid("this revision would change the request's recovery contract")
        return None

    def _has_room(self, prepared: PreparedRequest) -> bool:
        priority = prepared.caller.options.priority
        return self._admission.has_room(
            self._queue_key(prepared), prepared.served.variant, priority, len(prepared.jobs)
        )

    def _queue_key(self, prepared: PreparedRequest) -> QueueKey:
        jobs = prepared.jobs
        adapter = jobs[0].adapter
        if adapter and not (
            all(job.adapter == adapter for job in jobs) and self._table.has_adapter(self._model, adapter)
        ):
            adapter = ""
        unfit: list[str] = []
        for served in self._variants.of(self._model, self._pin):
            made = self._made.get(served.variant)
            if isinstance(made, ClientError):
                unfit += [e.launch for e in served.endpoints]
            elif made is not None:
                needed = max(context_needed(job.sampling, job.prompt_tokens, at_least=True) for job in made.jobs)
                if needed > served.shortest:
                    unfit += [e.launch for e in served.endpoints if e.context_length < needed]
        return QueueKey(self._model, self._pin, adapter, frozenset(unfit))


def pin(stream: Stream, served: ServedVariant) -> None:
    """Tie a stream to the variant that its prompt was made for."""
    revision, digest = served.variant
    stream.placement = replace(stream.placement, revision=revision, tokenizer_digest=digest, engine_version="")
    stream.job.tokenizer_path = served.record.tokenizer


def recovery_header(contracts: list[RecoveryContract]) -> str:
    """Return `x-infctl-recovery`: the weakest recovery contract among the choices."""
    contract, why = weakest(contracts)
    return contract.value + (f"; reason={why}" if why and contract is not Contract.EXACT else "")
