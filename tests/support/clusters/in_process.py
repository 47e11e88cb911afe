"""A whole gateway inside the test's process, on an in-memory store. Its ports are closed and its tasks do not run."""

import dataclasses
from contextlib import asynccontextmanager
from types import SimpleNamespace

from aiohttp.test_utils import TestServer, make_mocked_request
from msgspec.structs import replace

from infctl.store.records.cluster import Secret
from infctl_daemon.gateway.app import Gateway
from infctl_daemon.gateway.cli import find_settings, read_arguments
from infctl_daemon.gateway.protocols.generate.request import read_generate
from infctl_daemon.gateway.request.context import BODY
from infctl_daemon.gateway.server.model_names import ResolvedModel
from infctl_daemon.gateway.streams.abort import ARRIVAL, Arrival
from tests.support.store.memory_store import MemoryStore

FLAGS = ["--name=gw1", "--endpoints=127.0.0.1:1", "--listen=127.0.0.1:0", "--admin=127.0.0.1:0"]
DEFAULTS = find_settings(read_arguments(FLAGS))


@asynccontextmanager
async def in_process(tokenizer="known", **settings):
    tokenizers = SimpleNamespace(get=lambda digest: tokenizer, count=1)
    gateway = Gateway(dataclasses.replace(find_settings(read_arguments(FLAGS)), **settings), MemoryStore(), tokenizers)
    try:
        yield gateway
    finally:
        await gateway.close()


@asynccontextmanager
async def with_engine(engine, record, tokenizer="known"):
    """Also serve the aiohttp application `engine`, and register it as the endpoint `record`."""
    async with TestServer(engine) as server, in_process(tokenizer) as gateway:
        gateway.table.put_secret(record.group, Secret(launch=record.launch, api_key="k"))
        gateway.table.put_endpoint(replace(record, url=str(server.make_url(""))))
        yield gateway


async def serve(gateway, stream=True):
    request = make_mocked_request("POST", "/generate")
    request[BODY] = b'{"model": "m", "input_ids": [1, 2], "stream": %b}' % (b"true" if stream else b"false")
    request[ARRIVAL] = Arrival("", ())
    return await gateway.pipeline.serve(request, "generate", read_generate(request[BODY]), ResolvedModel("m", "m"))
