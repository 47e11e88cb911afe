"""A failure to connect counts against an engine only if it is not the gateway's own."""

import asyncio
import errno
import socket
import ssl

import pytest
from aiohttp import web

from infctl_daemon.gateway.errors import ClientError
from tests.support.clients.stream_client import until
from tests.support.clusters.in_process import serve, with_engine
from tests.unit.gateway.byte_tokenizers import TOKENIZER
from tests.unit.gateway.endpoint_records import endpoint


@pytest.mark.parametrize(
    ("error", "is_own"),
    [
        (OSError(errno.ENOBUFS, "no buffers"), True),
        (OSError(errno.EADDRNOTAVAIL, "no port"), True),
        (OSError(errno.ENETUNREACH, "no route"), True),
        (socket.gaierror(socket.EAI_AGAIN, "no answer"), True),
        (ssl.SSLError(1, "certificate verify failed: unable to get local issuer certificate"), True),
        (ssl.SSLError(1, "certificate verify failed: certificate has expired"), False),
        (OSError(errno.EHOSTUNREACH, "no host"), False),
        (OSError(errno.ECONNREFUSED, "refused"), False),
    ],
)
async def test_who_is_blamed(error, is_own, monkeypatch):
    async def fail(*args, **options):
        raise error

    record = endpoint("a")
    async with with_engine(web.Application(), record, TOKENIZER) as gateway:
        monkeypatch.setattr(asyncio.get_running_loop(), "create_connection", fail)
        request = asyncio.create_task(serve(gateway, stream=False))
        if is_own:
            with pytest.raises(ClientError, match="the gateway cannot connect"):
                await request
        else:
            await until(gateway.table.quarantined, 20, "the worker is quarantined")
            request.cancel()
        health = gateway.table.health_of(record.launch)
        blame = [health.quarantine, health.breaker.failures, gateway.load.loads()[record.launch].failures]
        assert [bool(sign) for sign in blame] == [not is_own] * 3
        assert bool(gateway.context.trouble) == is_own
