"""A worker has a request before there is a stream for it, which is made while the worker takes it in (ADR 11).

Kept true: it is sent only where admission has room at once, and its stream takes it over in the same breath. Otherwise
it is recalled, and its id is never used again.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import msgspec

from infctl.domain.ids import FIRST, engine_rid
from infctl.domain.model import Endpoint
from infctl.domain.replay import CONTEXT_RESERVE, Continue
from infctl.domain.routing import NoRoute, choose
from infctl_daemon.gateway.admission import Place
from infctl_daemon.gateway.engine_request import address, request_body, request_head

if TYPE_CHECKING:
    from infctl_daemon.gateway.core import Core
    from infctl_daemon.gateway.order import Order


class HeadStart(msgspec.Struct):
    """The first attempt of a `stream` that is not there yet. Nobody reads `transport` until it is `taken`."""

    stream: str
    worker: Endpoint
    transport: asyncio.Transport
    taken: bool = False

    def take(self) -> asyncio.Transport:
        """From now on it is the stream's to read, and to end."""
        self.taken = True
        return self.transport


def head_start(core: Core, order: Order) -> HeadStart | None:
    """For what a precedent has ordered, where its worker has an idle connection."""
    if core.spares.empty or core.leaving or core.traces is not None:
        return None
    fleet, (job,) = core.fleet, order.jobs
    roster = fleet.roster()
    able = roster.serving(job.asked.model)
    if not roster.whole or isinstance(able, NoRoute):
        return None
    if not core.admission.at_once(Place(job.asked.model), able, order.caller.wishes.priority, 1):
        return None
    worker = choose(able, fleet.crowd.load, silent=fleet.silent, soon=fleet.crowd.soon)
    if isinstance(worker, NoRoute) or core.tls_for(worker.url):
        return None
    record = fleet.record(worker.launch)
    if record is None or len(job.prompt_ids) + job.sampling.max_new + CONTEXT_RESERVE >= order.served.shortest:
        return None
    host, port = at = address(worker.url)
    if (transport := core.spares.take(at)) is None:
        return None
    sent, sampling = HeadStart(core.new_stream_id(), worker, transport), job.sampling
    rid = engine_rid(sent.stream, FIRST, core.incarnation)
    plan = Continue(sampling.max_new, sampling.min_new, sampling.logit_bias)
    body = request_body(rid, job.prompt_ids, job.asked.sampling, plan, job.asked.extra, record.cache_salt)
    transport.write(request_head(f"{host}:{port}", "/generate", fleet.api_key(worker.launch), len(body)) + body)
    core.after(_settle, core, sent, rid)
    return sent


def _settle(core: Core, sent: HeadStart, rid: str) -> None:
    core.counters["head_starts_taken" if sent.taken else "head_starts_recalled"] += 1
    if not sent.taken:
        sent.transport.abort()
        core.engines.abort(sent.worker.launch, rid, lambda: None)
