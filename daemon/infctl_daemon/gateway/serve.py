"""From a bundle that a client asked for to its answer: every answer becomes a stream, all end when the client goes."""

from __future__ import annotations

import time
from collections.abc import Container
from functools import partial

import structlog
from aiohttp import web

from infctl.domain import request_events as ev
from infctl.domain.model import Contract, Variant
from infctl.domain.request_events import ErrorType
from infctl.store.records import EndpointRecord
from infctl_daemon.gateway.asked import Job
from infctl_daemon.gateway.calls import Call
from infctl_daemon.gateway.core import Core
from infctl_daemon.gateway.detok import Detokenizer
from infctl_daemon.gateway.errors import A_BUG, ClientError, invalid
from infctl_daemon.gateway.forms import form_maker
from infctl_daemon.gateway.head_start import HeadStart
from infctl_daemon.gateway.joining import Bound
from infctl_daemon.gateway.order import Order, Promise, Served, SurfaceName, weakest
from infctl_daemon.gateway.prepare import Orders
from infctl_daemon.gateway.respond import respond
from infctl_daemon.gateway.script import script_of
from infctl_daemon.gateway.stream import Stream
from infctl_daemon.gateway.wishes import JournalMode

log = structlog.get_logger()


async def serve(
    request: web.Request, core: Core, orders: Orders, keep_alive: float, sent: HeadStart | None = None
) -> web.StreamResponse:
    """Run every answer of a request. `sent`: what a worker has already. Raises ClientError."""
    while True:
        order = await orders.best()
        if request.body_exists and _only_variant(core, order):  # one that followed a precedent has none
            core.precedents.learn(request, order)
        try:
            return await _carry_out(request, core, orders, order, keep_alive, sent)
        except ClientError as error:
            # Headers mean that it was admitted: the engines then refused it, and another variant may still have room.
            refused = error.error is ErrorType.OVERLOADED and error.headers and not order.caller.wishes.key
            if not (refused and orders.reject(error)):
                raise
        sent = None


def _only_variant(core: Core, order: Order) -> bool:
    found = core.variants.of(order.bundle.model)
    return len(found) == 1 and found[0] is order.served


async def _carry_out(
    request: web.Request, core: Core, orders: Orders, order: Order, keep_alive: float, sent: HeadStart | None
) -> web.StreamResponse:
    caller = order.caller
    _journalled(core, order)
    parent = core.new_stream_id() if sent is None else sent.stream
    if core.leaving:
        raise ClientError(ErrorType.UNAVAILABLE, "this gateway stops")
    bound: Bound | None = None
    if caller.wishes.key and core.joining is not None:
        shown = await core.joining.join(request, caller, parent, keep_alive, stream=order.bundle.stream)
        if isinstance(shown, web.StreamResponse):
            return shown
        bound = shown
    # no stream is written before: one that never gets a worker costs the store nothing
    let_in = False
    try:
        caller = caller.claiming(order.jobs)
        order = await orders.admit(order)
        mode, why_not = _journalled(core, order)
        if core.leaving:
            raise ClientError(ErrorType.UNAVAILABLE, "this gateway stops")
        let_in = True
    finally:
        if not let_in and caller.claim is not None:
            caller.claim.give_up()
        if not let_in and bound is not None and core.joining is not None:
            core.joining.release(bound)
    surface, served, bundle, jobs, first = (
        order.surface,
        order.served,
        order.bundle,
        order.jobs,
        mode is JournalMode.SYNC,
    )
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
        pin(stream, served)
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
        form = form_maker(core, surface, bundle, created, served, parent)
        kept = resume or bool(caller.wishes.key) or mode is not JournalMode.OFF
        call = Call(parent, caller.who, bundle, form, headers, streams, kept=kept)
        call.switch = partial(_switch, core, orders, created)
        core.calls.add(call)
        for stream in streams:
            if stream.attempt is None and stream.error is None:  # else it was told, or its end is in a moment
                core.tell.record(stream)
    except Exception:
        for stream in streams:
            stream.feed(ev.GatewayFailed(A_BUG))  # or their workers would go on for nobody
        raise
    return await respond(request, call, keep_alive, stream=bundle.stream)


def pin(stream: Stream, served: Served) -> None:
    """Tie a stream to the variant that its prompt was made for."""
    stream.revision, stream.tokenizer_digest = served.variant
    stream.job.tokenizer_path = served.record.tokenizer


def _switch(core: Core, orders: Orders, created: int, call: Call, variant: Variant) -> None:
    """Start preparing a request that has no token yet for another variant, because its own has no worker."""
    if not orders.switching and call.unbegun and not orders.refused(variant):
        orders.switching = True
        core.spawn(_restart(core, orders, created, call, variant))


async def _restart(core: Core, orders: Orders, created: int, call: Call, variant: Variant) -> None:
    try:
        order = await orders.for_variant(variant)
    except ClientError as error:
        for stream in call.streams if call.unbegun else ():
            stream.feed(ev.NoWorker(stream.state.epoch, error.error, error.message))
        return
    finally:
        orders.switching = False
    if order is None or not call.unbegun:
        return
    orders.current = order
    call.bundle = order.bundle
    call.form = form_maker(core, order.surface, order.bundle, created, order.served, call.id)
    for stream, job, promise in zip(call.streams, order.jobs, order.promises, strict=True):
        stream.job, stream.detok, stream.engine_version = job, detokenizer_of(job, order.served), ""
        stream.contract, stream.contract_reason = promise
        pin(stream, order.served)
        core.tell.record(stream)
    for answer in call.answers:
        answer.restart(call.form(), [(stream.id, stream.job) for stream in call.streams])
    lead, caller = call.streams[0], order.caller
    if lead.journal is not JournalMode.OFF:
        resume, sync = caller.wishes.resume, lead.journal is JournalMode.SYNC
        script = script_of(
            call.id, order.surface, created, order.bundle, order.jobs, resume=resume, sync=sync, trace=caller.trace
        )
        core.ledger.write_prompt(lead, lambda: script, soon=True)
    log.info("stream.variant_changed", request_id=call.id, revision=order.served.record.revision)
    core.recovery.look()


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


def recovery_header(promises: list[Promise]) -> str:
    """What the client may rely on: the weakest promise among the answers."""
    contract, why = weakest(promises)
    return contract.value + (f"; reason={why}" if why and contract is not Contract.EXACT else "")
