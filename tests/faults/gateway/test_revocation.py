"""The requests of a revoked API key end, wherever they are, and nobody else's do."""

import asyncio

import aiohttp
import pytest

from tests.support.clients.stream_client import Seen, body, come_back, until, watch
from tests.support.clusters.api_keys import write_keys_file
from tests.support.clusters.cluster import BIN
from tests.support.clusters.one_replica import CHAT, count_waiting, kill_engine, one_group, post

pytestmark = [pytest.mark.faults, pytest.mark.simulated]

OLD = {"name": "amy", "key": "old"}
NEW = {"name": "amy", "key": "new"}
RESUME = {"x-infctl-resume": "on"}
LONG = body(tokens=1500)  # half a minute
ENDS_WITHIN = 9.0


def auth(key):
    return {"x-api-key": key["key"]}


def with_keys(folder, **settings):
    return one_group(folder, gateway_flags=("--keys-file", str(write_keys_file(folder, OLD, NEW))), **settings)


async def start_gateway(cluster, name):
    command = [str(BIN / "infctl-gateway"), "--keys-file", str(cluster.folder / "keys.yaml")]
    url, admin = await cluster.spawn_gateway(name, name, command)

    async def is_routing():
        return (await cluster.get(admin + "/v1/status"))["routable"]

    await until(is_routing, 30, f"{name} is ready")
    return url


async def follow(read, *arguments, **options):
    """Return what a client sees and its task, once it has tokens."""
    seen = options.setdefault("seen", Seen())
    task = asyncio.create_task(read(*arguments, **options))
    await until(lambda: len(seen.ids) > 30, 30, "it has tokens")
    return seen, task


def assert_revoked(error):
    assert (error["code"], error["retryable"]) == ("unauthorized", False)
    assert "revocation" in error["message"]


async def test_only_the_revoked_keys_streams_and_readers_end(tmp_path):
    async with with_keys(tmp_path) as cluster:
        other = await start_gateway(cluster, "gw2")
        revoked, revoked_task = await follow(watch, cluster.url, LONG, headers=auth(OLD) | RESUME)
        kept, kept_task = await follow(watch, cluster.url, LONG, headers=auth(NEW) | RESUME)
        relayed, relayed_task = await follow(come_back, other, seen=Seen(headers=revoked.headers), headers=auth(OLD))
        guests = [
            await follow(come_back, url, seen=Seen(headers=kept.headers), headers=auth(OLD))
            for url in (cluster.url, other)
        ]
        fields = {"model": "tiny", "input": "Hello", "max_output_tokens": 1500, "background": True}
        background = (await post(cluster.url, "/v1/responses", fields, auth(OLD))).json()
        unstreamed = asyncio.create_task(post(cluster.url, "/v1/completions", LONG | {"stream": False}, auth(OLD)))
        await asyncio.sleep(1)

        write_keys_file(tmp_path, NEW)
        async with asyncio.timeout(ENDS_WITHIN):
            await asyncio.gather(revoked_task, relayed_task, unstreamed)
            for _, task in guests:
                with pytest.raises(aiohttp.ClientPayloadError):
                    await task
        assert unstreamed.result().status_code == 401
        for error in (revoked.error, relayed.error, unstreamed.result().json()["error"]):
            assert_revoked(error)
        async with aiohttp.request("GET", f"{other}/v1/responses/{background['id']}", headers=auth(NEW)) as reply:
            response = await reply.json()
        assert (response["status"], response["error"]["type"]) == ("failed", "unauthorized")
        assert list(await cluster.get(cluster.admin + "/v1/streams")) == [kept.stream]
        await kept_task
        assert (kept.error, len(kept.ids)) == (None, 1500)


async def test_waiting_requests_end(tmp_path):
    async with with_keys(tmp_path, delay=30) as cluster:
        await kill_engine(cluster)
        streamed = asyncio.create_task(watch(cluster.url, body(), headers=auth(OLD)))
        revoked, kept = (asyncio.create_task(post(cluster.url, "/v1/messages", CHAT, auth(key))) for key in (OLD, NEW))
        await count_waiting(cluster, 3)
        write_keys_file(tmp_path, NEW)
        await asyncio.wait_for(asyncio.gather(streamed, revoked), ENDS_WITHIN)
        assert_revoked(streamed.result().error)
        assert (revoked.result().status_code, revoked.result().json()["error"]["type"]) == (401, "authentication_error")
        assert (await kept).status_code == 200


async def test_a_gateway_that_never_knew_the_key_ends_the_stream_that_it_takes_over(tmp_path):
    async with with_keys(tmp_path) as cluster:
        seen, task = await follow(watch, cluster.url, LONG, headers=auth(OLD) | RESUME)
        cluster.processes["gateway"].kill()
        await asyncio.gather(task, return_exceptions=True)
        write_keys_file(tmp_path, NEW)
        await come_back(await start_gateway(cluster, "gw2"), seen, headers=auth(NEW))
        assert_revoked(seen.error)


async def test_a_file_that_is_being_edited_or_an_expiry_ends_nothing(tmp_path):
    file = tmp_path / "keys.yaml"
    async with with_keys(tmp_path) as cluster:
        seen, task = await follow(watch, cluster.url, body(tokens=3000), headers=auth(OLD))
        for spoil in (file.unlink, lambda: file.write_text(""), lambda: file.write_text("keys: [{name: a")):
            write_keys_file(tmp_path, NEW)  # valid, but only a part of what is to come
            await asyncio.sleep(2.5)
            spoil()
            await asyncio.sleep(ENDS_WITHIN)
        write_keys_file(tmp_path, OLD | {"expires": "2020-01-01"})
        await asyncio.sleep(ENDS_WITHIN)
        assert not task.done()
        await task
        assert (seen.error, len(seen.ids)) == (None, 3000)
