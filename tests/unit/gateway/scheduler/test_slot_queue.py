"""A free slot belongs to the streams that wait for it."""

import asyncio

from aiohttp import web
from msgspec.structs import replace

from tests.support.clients.stream_client import until
from tests.support.clusters.in_process import serve, with_engine
from tests.unit.gateway.byte_tokenizers import TOKENIZER
from tests.unit.gateway.endpoint_records import endpoint


async def test_a_newcomer_does_not_take_a_slot_that_has_yet_to_be_offered():
    engine = web.Application()
    released = asyncio.Event()

    async def generate(request):
        await released.wait()
        return web.Response()

    engine.router.add_post("/generate", generate)
    record = replace(endpoint("a"), max_running=1, max_queued=8)
    async with with_engine(engine, record, TOKENIZER) as gateway:
        streams = gateway.registry.streams
        gateway.table.set_load(record.launch, 1)
        requests = [asyncio.create_task(serve(gateway, stream=False))]
        await until(lambda: len(gateway.admission.slot_queue), 20, "the first one waits")
        await asyncio.sleep(0)
        gateway.table.set_load(record.launch, 0)
        requests.append(asyncio.create_task(serve(gateway, stream=False)))
        await until(lambda: len(streams) == 2 and gateway.table.load, 20, "the slot is taken")
        started = [stream.attempt is not None for stream in streams.values()]
        released.set()
        for request in requests:
            request.cancel()
    assert started == [True, False]
