"""Prepares a request for a variant of its model: renders or encodes the prompt, and checks it against the model.

While a pool holds several variants, a request is prepared for one, and for another only if that one cannot take it.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable

from infctl.domain.model import Contract, Variant
from infctl.domain.replay import context_needed
from infctl.domain.request_events import ErrorType
from infctl_daemon.gateway.admission import Place
from infctl_daemon.gateway.asked import Bundle, Job
from infctl_daemon.gateway.caller import Caller
from infctl_daemon.gateway.core import Core
from infctl_daemon.gateway.encode import encode
from infctl_daemon.gateway.errors import ClientError, invalid
from infctl_daemon.gateway.fit import fit_all
from infctl_daemon.gateway.order import Order, Served, SurfaceName, weakest
from infctl_daemon.gateway.script import hindrance
from infctl_daemon.gateway.sizes import MAX_PROMPT_TOKENS, check_at_most
from infctl_daemon.gateway.wishes import JournalMode

Prepare = Callable[[Served], Awaitable[Order]]
ADMISSIONS = 3  # times that a request is admitted, if the variants keep changing while it waits


async def prepare(
    core: Core, caller: Caller, surface: SurfaceName, came_at: float, bundle: Bundle, served: Served
) -> Order:
    """Raises ClientError with the field at fault."""
    jobs = await _jobs(bundle, served)
    promises = [core.promise(job) for job in jobs]
    contract, why = weakest(promises)
    if caller.wishes.recovery_required and contract not in (Contract.EXACT, Contract.CONTINUABLE):
        message = f"recovery is required, and this request could not be continued on another worker: {why}"
        raise invalid(message, "recovery", code="recovery_impossible")
    mode = caller.wishes.journal or (core.ledger.settings.mode if caller.wishes.resume else JournalMode.OFF)
    why_not = "journal-off" if mode is JournalMode.OFF else hindrance(bundle, jobs, contract)
    return Order(caller, surface, served, bundle, jobs, promises, mode, why_not, came_at)


async def _jobs(bundle: Bundle, served: Served) -> list[Job]:
    record, tokenizer, each = served.record, served.tokenizer, bundle.per_prompt
    prompts = [asked.prompt for asked in bundle.answers[::each]]
    texts = [one for one in prompts if isinstance(one, str)]
    new = min((asked.max_new or 0) * asked.limit_given for asked in bundle.answers) if texts else 0
    encoded = iter(await encode(tokenizer, texts, record.context_length, new) if texts else ())
    jobs: list[Job] = []
    tokens = 0
    for prompt in prompts:
        ids = next(encoded) if isinstance(prompt, str) else prompt
        made = fit_all(bundle.answers[len(jobs) : len(jobs) + each], ids, record, random.getrandbits(30))
        tokens += len(ids) * each
        check_at_most(tokens, MAX_PROMPT_TOKENS, "prompt tokens in all answers together", "n")
        if bundle.echo:
            text = prompt if isinstance(prompt, str) else str(tokenizer.decode(ids, skip_special_tokens=True))
            for job in made:
                job.text = text
        jobs += made
    return jobs


def _terms(order: Order) -> tuple[object, ...]:
    """Return what a response that has begun depends on: whether it can be recovered and journalled, and is parsed."""
    return weakest(order.promises)[0], order.hindrance, order.bundle.parsing is None


class Orders:
    """One request, as prepared for each variant so far."""

    __slots__ = ("_core", "_made", "_model", "_pin", "_prepare", "current", "switching")

    def __init__(self, core: Core, model: str, pin: str, prepare: Prepare, known: Order | None = None) -> None:
        self._core = core
        self._model = model
        self._pin = pin
        self._prepare = prepare
        self._made: dict[Variant, Order | ClientError] = {} if known is None else {known.served.variant: known}
        self.current: Order | None = None  # the one that runs
        self.switching = False  # its running streams are being prepared for another variant

    async def best(self) -> Order:
        """Return the order for the first variant that has room, else for any that accepts it. Raises ClientError."""
        variants = self._core.variants.of(self._model, self._pin)
        made = []
        for served in variants:
            made.append(one := await self._make(served))
            if isinstance(one, Order) and (len(variants) == 1 or self._has_room(one)):
                return one
        if orders := [one for one in made if isinstance(one, Order)]:
            return orders[0]
        errors = [one for one in made if isinstance(one, ClientError)]
        self._made.clear()  # the error's traceback refers to this object
        raise max(errors, key=lambda error: error.status, default=self._core.variants.unavailable(self._model))

    async def _make(self, served: Served) -> Order | ClientError:
        if (made := self._made.get(served.variant)) is None:
            try:
                made = await self._prepare(served)
            except ClientError as error:
                if error.error is ErrorType.DEADLINE:
                    raise  # a render that timed out goes to no other worker
                made = error.with_traceback(None)
            self._made[served.variant] = made
        return made

    async def admit(self, order: Order) -> Order:
        """Wait until some variant has room, and return its order, which must be dispatched without another wait.

        Raises ClientError.
        """
        core, caller, jobs = self._core, order.caller, order.jobs
        tokens = sum(len(job.prompt_ids) for job in jobs[:: order.bundle.per_prompt])
        for left in reversed(range(ADMISSIONS)):
            place, before = self._place(order), core.variants.of(self._model, self._pin)
            await core.admission.enter(place, caller.wishes.priority, len(jobs), tokens, core.allowed(caller))
            if len(before) == 1 and before[0] is order.served and core.variants.of(self._model, self._pin) is before:
                break
            made = (one for one in (order, *self._made.values()) if isinstance(one, Order))
            if (found := next(filter(self._has_room, made), None)) is not None:
                order = found
                break
            if left:
                order = await self.best()
        self.current = order
        return order

    def reject(self, error: ClientError) -> bool:
        """Rule out the current variant, and return whether another one is left to try."""
        if self.current is not None:
            self._made[self.current.served.variant] = error.with_traceback(None)
        return not all(self.refused(one.variant) for one in self._core.variants.of(self._model, self._pin))

    def refused(self, variant: Variant) -> bool:
        return isinstance(self._made.get(variant), ClientError)

    async def for_variant(self, variant: Variant) -> Order | None:
        """Return the variant's order if it can replace the current one in a response. Raises ClientError."""
        served = next((one for one in self._core.variants.of(self._model) if one.variant == variant), None)
        if served is None or self.current is None:
            return None
        made = await self._make(served)
        if isinstance(made, ClientError):
            if made.error is ErrorType.UNAVAILABLE:
                self._made.pop(variant, None)  # worth another try
        elif _terms(made) == _terms(self.current):
            return made
        else:
            self._made[variant] = invalid("this revision would change what the client was promised")
        return None

    def _has_room(self, order: Order) -> bool:
        priority = order.caller.wishes.priority
        return self._core.admission.has_room(self._place(order), order.served.variant, priority, len(order.jobs))

    def _place(self, order: Order) -> Place:
        core, jobs = self._core, order.jobs
        adapter = jobs[0].adapter
        if adapter and not (
            all(job.adapter == adapter for job in jobs) and core.fleet.has_adapter(self._model, adapter)
        ):
            adapter = ""
        unfit: list[str] = []
        for served in core.variants.of(self._model, self._pin):
            made = self._made.get(served.variant)
            if isinstance(made, ClientError):
                unfit += [e.launch for e in served.endpoints]
            elif made is not None:
                needed = max(context_needed(job.sampling, len(job.prompt_ids), at_least=True) for job in made.jobs)
                if needed > served.shortest:
                    unfit += [e.launch for e in served.endpoints if e.context_length < needed]
        return Place(self._model, self._pin, adapter, frozenset(unfit))
