"""Requests that run for long: their deadlines, their keys in etcd, and their relay by another gateway."""

from dataclasses import replace

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer, make_mocked_request
from msgspec.structs import replace as replace_field

from infctl.domain.request import events as ev
from infctl.store.stamp import now_ms, text_of
from infctl_daemon.gateway.auth.principal import ANYONE
from infctl_daemon.gateway.delivery.respond import ResumeOptions
from infctl_daemon.gateway.journal.renewal import RENEW_AFTER, idempotency_key
from infctl_daemon.gateway.resume import peers
from infctl_daemon.gateway.resume.stored_request import make_reads, read_stored
from tests.support.clients.stream_client import until
from tests.support.clusters.in_process import in_process
from tests.unit.gateway.silent_worker import BODY, grow, silent_worker


@pytest.mark.parametrize(
    ("limits", "header", "named"),
    [
        ({"no_progress": 0.05}, "", "limits.noProgressSeconds"),
        ({"request_deadline": 0.05}, "", "limits.requestDeadlineSeconds"),
        ({"request_deadline": 0.05}, "1e300", "limits.requestDeadlineSeconds"),
        ({"request_deadline": 900}, "0.05", "x-infctl-deadline"),
        ({"no_progress": 0.001}, "0.05", "x-infctl-deadline"),
    ],
)
async def test_the_error_names_the_limit(limits, header, named):
    async with silent_worker() as (gateway, client):
        gateway.set_limits(replace(gateway.context.limits, **limits))
        response = await client.post("/v1/completions", json=BODY, headers={"x-infctl-deadline": header})
        assert response.status == 504 and f"({named})" in (await response.json())["error"]["message"]


async def test_long_request_is_renewed_and_restored():
    async with silent_worker() as (gateway, client):
        headers = {"x-infctl-resume": "on", "idempotency-key": "k"}
        response = await client.post("/v1/completions", json=BODY | {"stream": True, "n": 2}, headers=headers)
        keys = gateway.context.keys
        store = gateway.store
        lease = gateway.expiring_lease
        running, ended = gateway.registry.streams.values()

        async def stored():
            return read_stored(
                keys, (await store.txn([], make_reads(keys, response.headers["x-infctl-request-id"]))).gets
            )

        async def is_journalled(count):
            stored_request = await stored()
            return (
                stored_request
                and len(stored_request.choices[0].tokens) == count
                and stored_request.choices[-1].complete
            )

        grow(ended, 3)
        ended.feed(ev.AttemptFinished(ended.state.epoch, ended.state.launch, "stop", 3))
        for count in (200, 400):
            grow(running, 200)
            running.feed(ev.TimerFired("deadline", running.state.epoch))
            await until(lambda count=count: is_journalled(count), 10, "its tokens are journalled")

        old = lease.id
        lease.id = (await store.grant(lease.ttl)).id
        for now in (0.0, RENEW_AFTER):
            await gateway.renewal.renew_due(now)
        await gateway.journal.drain(20)
        await store.revoke(old)

        assert await is_journalled(400) and await store.get(idempotency_key(gateway.context, ANYONE.name, "k"))
        stored_request = await stored()
        long_ago = {"started_at": text_of(now_ms() - 3_600_000), "deadline_at": text_of(now_ms() - 3_000_000)}
        records = [replace_field(choice.record, **long_ago) for choice in stored_request.choices]
        restored = (await gateway.takeover._restore(records, stored_request)).client_request.streams[0]
        assert not records[0].deadline
        assert restored.state.no_progress == 600 and restored.state.deadline > gateway.context.now()


@pytest.mark.parametrize("owner_answers", [True, False])
async def test_relay_waits_while_the_owner_answers_probes(monkeypatch, owner_answers):
    probes = 0

    async def has(request):
        nonlocal probes
        probes += 1
        return web.json_response({"incarnation": 1, "has": True}, status=200 if owner_answers else 500)

    async def show(request):
        await until(lambda: owner_answers and probes > 12, 60, "twice the timeout has passed")
        return web.json_response({"error": {"message": "the owner's", "type": "cancelled"}}, status=499)

    owner = web.Application()
    owner.router.add_get("/v1/has/r1", has)
    owner.router.add_get("/v1/streams/r1", show)
    monkeypatch.setattr(peers, "RELAY_READ_TIMEOUT", 0.03)
    monkeypatch.setattr(peers, "PROBE_TIMEOUT", 30.0)
    async with TestServer(owner) as server, in_process() as gateway:
        request = make_mocked_request("GET", "/")
        url = str(server.make_url(""))
        with pytest.raises(peers.ClientError if owner_answers else aiohttp.ServerTimeoutError, match="the owner"):
            await gateway.takeover._peers.relay(request, url, "r1", ANYONE, ResumeOptions(stream=False))
