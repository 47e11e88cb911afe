"""Prepares a request for a variant of its model: renders or encodes the prompt, and checks it against the model.

While a pool holds several variants, a request is prepared for one, and for another only if that one cannot take it.
"""

import contextlib
import dataclasses
import random
import struct
from collections.abc import Awaitable, Callable, Iterator, Sequence

from msgspec.structs import replace

from infctl.domain import value
from infctl.domain.engine.embedding import TASK_PATHS
from infctl.domain.model import CONTINUED, Contract, Variant
from infctl.domain.request.events import ErrorType
from infctl.domain.request.replay import context_needed, replayability
from infctl.domain.routing.cache.conversations import MIN_TOKENS
from infctl.domain.routing.queues.admission import QueueKey, expected_cost
from infctl.domain.routing.queues.fair_queue import Waiter
from infctl_daemon.gateway.errors import ClientError, invalid
from infctl_daemon.gateway.journal.prompt_record import blocker
from infctl_daemon.gateway.request.auto_truncate import tokenize_limit, truncate
from infctl_daemon.gateway.request.context import RequestContext
from infctl_daemon.gateway.request.generation import GenerationJob, RequestBatch
from infctl_daemon.gateway.request.options import JournalMode
from infctl_daemon.gateway.request.prepared import PreparedRequest, RecoveryContract, ServedVariant, weakest
from infctl_daemon.gateway.request.prompt_scan import scan
from infctl_daemon.gateway.request.relay_job import make_relay_job
from infctl_daemon.gateway.request.relayed import RELAY
from infctl_daemon.gateway.request.size_limits import MAX_PROMPT_TOKENS, SLICE_TOKENS, check_at_most, yield_after
from infctl_daemon.gateway.request.tokenize import encode
from infctl_daemon.gateway.request.validation import validate_all
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.routing.variants import Variants
from infctl_daemon.gateway.scheduler.cache.prefix_lookup import hash_prompt
from infctl_daemon.gateway.scheduler.queues.admission import Admission
from infctl_daemon.gateway.streams.stream import Stream
from infctl_engine.protocol import pack_ids

Prepare = Callable[[ServedVariant], Awaitable[PreparedRequest]]
_NO_BEAMS = (None, 0, 1, "0", "1")  # a beam search has no output before its end, even if streamed
MAX_ADMISSIONS = 3  # times that a request is admitted, if the variants keep changing while it waits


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
    if api == RELAY and caller.options.recovery_required:
        message = "recovery is required, and a relayed request could not be continued on another worker"
        raise invalid(message, "recovery", code="recovery_impossible")
    if api == RELAY or api in TASK_PATHS:
        jobs = [make_relay_job(api, batch.answers[0], served)]
        contracts = [(Contract.RESTART_ONLY, api)]
        why_not = "not-continuable"
        return PreparedRequest(caller, api, served, batch, jobs, contracts, JournalMode.OFF, why_not, arrived_at)
    jobs = await _make_jobs(
        batch, served, seed_requests=any(pool.seed_requests for pool in table.pools_of(batch.model))
    )
    workers = table.candidates()
    capabilities = workers.capabilities(batch.model, served.variant)
    contracts = [
        replayability(
            job.sampling,
            deterministic=workers.deterministic(batch.model),
            adapter=table.has_adapter(batch.model, job.adapter),
            capabilities=capabilities,
            unseen=not batch.stream or job.request.sampling.get("beam_width") not in _NO_BEAMS,
        )
        for job in jobs
    ]
    contract, why = weakest(contracts)
    if caller.options.recovery_required and contract not in CONTINUED:
        message = f"recovery is required, and this request could not be continued on another worker: {why}"
        raise invalid(message, "recovery", code="recovery_impossible")
    is_followed = batch.stream or caller.options.resume  # so its client may have tokens that the journal lacks
    if batch.background:
        caller = dataclasses.replace(caller, options=dataclasses.replace(caller.options, resume=True))
    may_come_back = caller.options.resume or caller.options.key
    mode = caller.options.journal or (journal if may_come_back else JournalMode.OFF)
    if batch.numbered and mode is JournalMode.INTERVAL:
        mode = JournalMode.SYNC  # a sequence number has no checksum to show that regenerated tokens differ
    why_not = "journal-off" if mode is JournalMode.OFF else blocker(batch, jobs, contract)
    # Only where a takeover needs it, because a seed puts SGLang's whole batch on a slower sampler. A deterministic
    # engine has a seed of its own.
    may_regenerate = is_followed and mode is JournalMode.INTERVAL and not why_not
    if may_regenerate and "seed" in capabilities and not served.record.deterministic:
        _add_seeds(jobs, batch.per_prompt)
    return PreparedRequest(caller, api, served, batch, jobs, contracts, mode, why_not, arrived_at)


def _add_seeds(jobs: Sequence[GenerationJob], per_prompt: int) -> None:
    """Seed the sampled choices that have no seed. They count up from each prompt's first, which the journal keeps."""
    for start in range(0, len(jobs), per_prompt):
        if jobs[start].sampling.temperature > 0 and jobs[start].sampling.seed is None:
            for seed, job in enumerate(jobs[start : start + per_prompt], random.getrandbits(30)):
                job.request = replace(job.request, sampling=job.request.sampling | {"sampling_seed": seed})
                job.sampling = value.replace(job.sampling, seed=seed)


async def _make_jobs(batch: RequestBatch, served: ServedVariant, *, seed_requests: bool) -> list[GenerationJob]:
    record = served.record
    tokenizer = served.tokenizer
    per_prompt = batch.per_prompt
    prompts = [request.prompt for request in batch.answers[::per_prompt]]
    texts = [prompt for prompt in prompts if isinstance(prompt, str)]
    encoded: Iterator[list[int]] = iter(())
    if texts:
        new_tokens = min((request.max_new or 0) if request.limit_given else 0 for request in batch.answers)
        limit = tokenize_limit(record, new_tokens)
        encoded = iter(await encode(tokenizer, texts, limit, new_tokens, affixes=record.prompt_affixes))
    jobs: list[GenerationJob] = []
    tokens = 0
    for prompt in prompts:
        ids = next(encoded) if isinstance(prompt, str) else prompt
        answers = batch.answers[len(jobs) : len(jobs) + per_prompt]
        if record.auto_truncate:
            answers, ids = truncate(answers, ids, record.context_length)
        if len(ids) > SLICE_TOKENS:
            with contextlib.suppress(struct.error):  # validation names the id
                ids = await _pack_in_steps(ids)
        prompt_jobs = validate_all(answers, ids, record, random.getrandbits(30), seed_requests=seed_requests)
        tokens += len(ids) * per_prompt
        check_at_most(tokens, MAX_PROMPT_TOKENS, "prompt tokens across all choices", "n")
        await yield_after(len(ids))
        for job in prompt_jobs:
            job.blocks = hash_prompt(prompt_jobs[0])
        await yield_after(len(ids))
        if batch.echo:
            text = prompt if isinstance(prompt, str) else str(tokenizer.decode(ids, skip_special_tokens=True))
            for job in prompt_jobs:
                job.text = text
        jobs += prompt_jobs
    return jobs


async def _pack_in_steps(ids: Sequence[int]) -> Sequence[int]:
    """Pack a very long prompt and fill the cache of its scan, while the other streams run. Raises struct.error."""
    packed_ids = pack_ids(())
    for start in range(0, len(ids), SLICE_TOKENS):
        packed_ids += pack_ids(ids[start : start + SLICE_TOKENS])
        scan(packed_ids)
        await yield_after(len(ids))
    return packed_ids


def _response_terms(prepared: PreparedRequest) -> tuple[object, ...]:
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
        choose_variant: Callable[[PreparedRequest], Variant | None],
    ) -> None:
        self._table = table
        self._variants = variants
        self._admission = admission
        self._model = model
        self._pin = pin
        self._timeout = timeout
        self._prepare = prepare
        self._choose_variant = choose_variant
        self._outcomes: dict[Variant, PreparedRequest | ClientError] = {}
        self.current: PreparedRequest | None = None  # the one that runs
        self.switching = False  # its running streams are being prepared for another variant

    async def best(self) -> PreparedRequest:
        """Prepare for the first variant with capacity, else any that accepts the request. Raises ClientError."""
        variants = self._variants.of(self._model, self._pin)
        if variants and not self._pin and self._table.candidates().mixed:
            # By load alone, a conversation would change sides at every turn and the new groups would only prefill.
            draft = await self._prepare_once(variants[0])
            is_on_trial = any(served.record.pool in self._table.trials for served in variants)
            if isinstance(draft, PreparedRequest) and (is_on_trial or draft.jobs[0].prompt_tokens >= MIN_TOKENS):
                chosen = self._choose_variant(draft)
                variants = [*variants, *self._variants.of_draining(self._model, chosen)]
                variants.sort(key=lambda served: served.variant != chosen)
        outcomes = []
        for served in variants:
            outcome = await self._prepare_once(served)
            outcomes.append(outcome)
            if isinstance(outcome, PreparedRequest) and (len(variants) == 1 or self._has_room(outcome)):
                return outcome
        if usable := [outcome for outcome in outcomes if isinstance(outcome, PreparedRequest)]:
            return usable[0]
        errors = [outcome for outcome in outcomes if isinstance(outcome, ClientError)]
        self._outcomes.clear()  # the error's traceback refers to this object
        raise max(errors, key=lambda error: error.status, default=self._variants.unavailable(self._model))

    async def _prepare_once(self, served: ServedVariant) -> PreparedRequest | ClientError:
        if (outcome := self._outcomes.get(served.variant)) is None:
            try:
                outcome = await self._prepare(served)
            except ClientError as error:
                if error.error is ErrorType.DEADLINE:
                    raise  # a render that timed out goes to no other worker
                outcome = error.with_traceback(None)
            self._outcomes[served.variant] = outcome
        return outcome

    async def admit(self, prepared: PreparedRequest) -> PreparedRequest:
        """Wait until a variant has capacity, and return the request for it. Dispatch that without yielding.

        Raises ClientError.
        """
        caller = prepared.caller
        jobs = prepared.jobs
        tokens = sum(job.prompt_tokens for job in jobs[:: prepared.batch.per_prompt])
        cost = sum(expected_cost(job.prompt_tokens, job.sampling.max_new) for job in jobs)
        waiter = Waiter(caller.tenant, len(jobs), tokens, cost, prepared.arrived_at)
        for tries_left in reversed(range(MAX_ADMISSIONS)):
            key = self._queue_key(prepared)
            variants = self._variants.of(self._model, self._pin)
            await self._admission.enter(key, waiter, self._timeout)
            was_only_variant = len(variants) == 1 and variants[0] is prepared.served
            if was_only_variant and self._variants.of(self._model, self._pin) is variants:
                break
            usable = (
                outcome for outcome in (prepared, *self._outcomes.values()) if isinstance(outcome, PreparedRequest)
            )
            if (with_room := next(filter(self._has_room, usable), None)) is not None:
                prepared = with_room
                break
            if tries_left:
                prepared = await self.best()
        self.current = prepared
        return prepared

    def reject(self, error: ClientError) -> bool:
        """Rule out the current variant, and return whether another one is left to try."""
        if self.current is not None:
            self._outcomes[self.current.served.variant] = error.with_traceback(None)
        return not all(self.refused(served.variant) for served in self._variants.of(self._model, self._pin))

    def refused(self, variant: Variant) -> bool:
        return isinstance(self._outcomes.get(variant), ClientError)

    async def for_variant(self, variant: Variant) -> PreparedRequest | None:
        """Return the request for a variant, if it can replace the current one in a response. Raises ClientError."""
        served = next((served for served in self._variants.of(self._model) if served.variant == variant), None)
        if served is None or self.current is None:
            return None
        outcome = await self._prepare_once(served)
        if isinstance(outcome, ClientError):
            if outcome.error is ErrorType.UNAVAILABLE:
                self._outcomes.pop(variant, None)  # worth another try
        elif _response_terms(outcome) == _response_terms(self.current):
            return outcome
        else:
            self._outcomes[variant] = invalid("this revision would change the request's recovery contract")
        return None

    def _has_room(self, prepared: PreparedRequest) -> bool:
        variant = prepared.served.variant
        if self._variants.of_draining(self._model, variant):
            return not self._pin and self._choose_variant(prepared) == variant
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
            outcome = self._outcomes.get(served.variant)
            if isinstance(outcome, ClientError):
                unfit += [endpoint.launch for endpoint in served.endpoints]
            elif outcome is not None:
                needed = max(context_needed(job.sampling, job.prompt_tokens, at_least=True) for job in outcome.jobs)
                if needed > served.shortest:
                    unfit += [endpoint.launch for endpoint in served.endpoints if endpoint.context_length < needed]
        return QueueKey(self._model, self._pin, adapter, frozenset(unfit))


def pin(stream: Stream, served: ServedVariant) -> None:
    """Tie a stream to the variant that its prompt was made for."""
    revision, digest = served.variant
    stream.placement = replace(stream.placement, revision=revision, tokenizer_digest=digest, engine_version="")


def recovery_header(contracts: list[RecoveryContract]) -> str:
    """Return `x-infctl-recovery`: the weakest recovery contract among the choices."""
    contract, why = weakest(contracts)
    return contract.value + (f"; reason={why}" if why and contract is not Contract.EXACT else "")
