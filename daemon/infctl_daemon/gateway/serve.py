"""From a bundle that a client asked for to its answer: every answer becomes a stream, all end when the client goes."""

from __future__ import annotations

import time
from collections.abc import Container
from functools import partial

from aiohttp import web

from infctl.domain import request_events as ev
from infctl.domain.model import Contract
from infctl.domain.request_events import ErrorType
from infctl.store.records import EndpointRecord
from infctl_daemon.gateway.admission import Place
from infctl_daemon.gateway.asked import Bundle, Job
from infctl_daemon.gateway.caller import caller_of
from infctl_daemon.gateway.calls import Call
from infctl_daemon.gateway.core import Core
from infctl_daemon.gateway.detok import Detokenizer
from infctl_daemon.gateway.encode import encode
from infctl_daemon.gateway.errors import A_BUG, ClientError, invalid
from infctl_daemon.gateway.fit import fit
from infctl_daemon.gateway.forms import form_maker
from infctl_daemon.gateway.head_start import HeadStart
from infctl_daemon.gateway.joining import Bound
from infctl_daemon.gateway.order import Order, Promise, Served, SurfaceName
from infctl_daemon.gateway.respond import respond
from infctl_daemon.gateway.script import hindrance, script_of
from infctl_daemon.gateway.wishes import JournalMode

_PROMISES = (Contract.EXACT, Contract.CONTINUABLE, Contract.RESTART_ONLY, Contract.NONE)


def model_of(core: Core, model: str, tokenizer_digest: str = "") -> Served:
    """`tokenizer_digest`: of what was generated before; a model may have been renewed since, and say other words.

    Raises ClientError when no ready group serves the model, or nobody here reads those tokens.
    """
    record = core.fleet.example(model)
    tokenizer = core.fleet.tokenizer(tokenizer_digest or record.tokenizer_digest) if record else None
    if record is None or tokenizer is None:
        if not core.fleet.serves(model):
            raise ClientError(ErrorType.MODEL_NOT_FOUND, f"no pool serves {model!r}", param="model")
        raise ClientError(ErrorType.UNAVAILABLE, f"no ready group serves {model} now")
    return Served(record, tokenizer)


async def _jobs(bundle: Bundle, served: Served) -> list[Job]:
    """Raises ClientError with the field at fault."""
    record, tokenizer = served.record, served.tokenizer
    texts = [asked.prompt for asked in bundle.answers[:: bundle.per_prompt] if isinstance(asked.prompt, str)]
    encoded = iter(await encode(tokenizer, texts, record.context_length))
    jobs: list[Job] = []
    ids: list[int] = []
    for number, asked in enumerate(bundle.answers):
        prompt = asked.prompt
        if number % bundle.per_prompt == 0:
            ids = next(encoded) if isinstance(prompt, str) else prompt
        job = fit(
            asked,
            ids,
            context_length=record.context_length,
            vocab_size=record.vocab_size,
            deterministic=record.deterministic,
        )
        if bundle.echo:
            job.text = prompt if isinstance(prompt, str) else str(tokenizer.decode(ids, skip_special_tokens=True))
        jobs.append(job)
    return jobs


async def serve(
    request: web.Request, core: Core, bundle: Bundle, served: Served, surface: SurfaceName, keep_alive: float
) -> web.StreamResponse:
    """Examine the bundle, and run every answer of it. Raises ClientError before the response has begun."""
    caller, came_at = caller_of(request, bundle.recovery), core.now()
    jobs = await _jobs(bundle, served)
    promises = [core.promise(job) for job in jobs]
    if caller.wishes.recovery_required:
        _require(promises)
    mode = caller.wishes.journal or (core.ledger.settings.mode if caller.wishes.resume else JournalMode.OFF)
    why_not = "journal-off" if mode is JournalMode.OFF else hindrance(bundle, jobs, _weakest(promises)[0])
    order = Order(caller, surface, served, bundle, jobs, promises, mode, why_not, came_at)
    core.precedents.learn(request, order)
    return await carry_out(request, core, order, keep_alive)


async def carry_out(
    request: web.Request, core: Core, order: Order, keep_alive: float, sent: HeadStart | None = None
) -> web.StreamResponse:
    """`sent`: what a worker has of it already. Raises ClientError before the response has begun."""
    caller, surface, served, bundle, jobs = order.caller, order.surface, order.served, order.bundle, order.jobs
    mode, why_not = _journalled(core, order)
    first = mode is JournalMode.SYNC
    parent = core.new_stream_id() if sent is None else sent.stream
    if core.leaving:
        raise ClientError(ErrorType.UNAVAILABLE, "this gateway stops")
    bound: Bound | None = None
    if caller.wishes.key and core.joining is not None:
        shown = await core.joining.join(request, caller, parent, keep_alive, stream=bundle.stream)
        if isinstance(shown, web.StreamResponse):
            return shown
        bound = shown
    # no stream is written before: one that never gets a worker costs the store nothing
    tokens = sum(len(job.prompt_ids) for job in jobs[:: bundle.per_prompt])
    adapter = jobs[0].adapter
    if adapter and not (all(job.adapter == adapter for job in jobs) and core.fleet.has_adapter(bundle.model, adapter)):
        adapter = ""
    place = Place(bundle.model, caller.pin, adapter)
    let_in = False
    try:
        caller = caller.claiming(jobs)
        await core.admission.enter(place, caller.wishes.priority, len(jobs), tokens, core.allowed(caller))
        if core.leaving:
            raise ClientError(ErrorType.UNAVAILABLE, "this gateway stops")
        let_in = True
    finally:
        if not let_in and caller.claim is not None:
            caller.claim.give_up()
        if not let_in and bound is not None and core.joining is not None:
            core.joining.release(bound)
    streams = [
        core.admit(
            f"{parent}{number:02x}" if len(jobs) > 1 else parent,
            job,
            detokenizer_of(job, served),
            promise,
            caller,
            order.came_at,
        )
        for number, (job, promise) in enumerate(zip(jobs, order.promises, strict=True))
    ]
    created, resume = int(time.time()), caller.wishes.resume

    def journal(sync: bool = False) -> None:
        if not all(stream.ended.is_set() for stream in streams):
            script = partial(script_of, parent, surface, created, bundle, jobs, resume=resume, trace=caller.trace)
            core.ledger.open(streams, partial(script, sync=sync), sync=sync)

    for stream in streams:
        stream.shows_meta = surface is SurfaceName.GENERATE
        stream.head_start = sent
        stream.journal = mode
        if first:
            core.tell.record(stream)
    if first:
        journal(sync=True)
    elif mode is not JournalMode.OFF:
        core.after(journal)  # before the end of one that finds no worker, which comes the same way
    for stream in streams:
        stream.feed(ev.Started())
    # their workers have the request: what follows need not be waited for
    try:
        headers = {"x-infctl-request-id": parent, "x-infctl-recovery": recovery_header(order.promises)}
        if resume and why_not:
            headers["x-infctl-recovery"] += f"; no-takeover={why_not}"
        form = form_maker(core, surface, bundle, created, served.tokenizer, served.record.revision, parent)
        kept = resume or bool(caller.wishes.key) or mode is not JournalMode.OFF
        call = Call(parent, caller.who, bundle, form, headers, streams, kept=kept)
        core.calls.add(call)
        for stream in streams:
            if stream.attempt is None and stream.error is None:  # else it was told, or its end is in a moment
                core.tell.record(stream)
    except Exception:
        for stream in streams:
            stream.feed(ev.GatewayFailed(A_BUG))  # or their workers would go on for nobody
        raise
    return await respond(request, call, keep_alive, stream=bundle.stream)


def _journalled(core: Core, order: Order) -> tuple[JournalMode, str]:
    """How the request is journalled, and why another gateway could not go on with it.

    Raises ClientError for one that must not run without.
    """
    why_not = order.hindrance or ("store-full" if core.ledger.full else "")
    if why_not and order.caller.wishes.journal is JournalMode.SYNC:
        message = f"this request cannot be journalled: {why_not}"
        if why_not == "store-full":
            raise ClientError(ErrorType.UNAVAILABLE, message)
        raise invalid(message, "x-infctl-journal", code="journal_impossible")
    return (JournalMode.OFF if why_not else order.journal), why_not


def detokenizer_of(job: Job, served: Served) -> Detokenizer:
    sampling = job.asked.sampling
    return Detokenizer(
        served.tokenizer,
        job.prompt_ids,
        stops=job.stops,
        skip_special_tokens=bool(sampling.get("skip_special_tokens", True)),
        no_stop_trim=bool(sampling.get("no_stop_trim", False)),
        ends=_ends(job, served.record),
    )


def _ends(job: Job, record: EndpointRecord) -> Container[int]:
    """Ids that end the answer and would show in its text: the model's own are special, and mostly left out anyway."""
    given, sampling = job.asked.sampling, job.sampling
    if sampling.ignore_eos or given.get("no_stop_trim"):
        return ()
    special = () if given.get("skip_special_tokens", True) else record.eos_ids
    return sampling.stop_token_ids | set(special)


def _weakest(promises: list[Promise]) -> Promise:
    return max(promises, key=lambda promise: _PROMISES.index(promise[0])) if len(promises) > 1 else promises[0]


def recovery_header(promises: list[Promise]) -> str:
    """What the client may rely on: the weakest promise among the answers."""
    contract, why = _weakest(promises)
    return contract.value + (f"; reason={why}" if why and contract is not Contract.EXACT else "")


def _require(promises: list[Promise]) -> None:
    """Raises ClientError where an answer could not be continued on another worker."""
    contract, why = _weakest(promises)
    if contract not in (Contract.EXACT, Contract.CONTINUABLE):
        message = f"recovery is required, and this request could not be continued on another worker: {why}"
        raise invalid(message, "recovery", code="recovery_impossible")
