"""The control's plain balancer: `python -m tests.simulation.balancer PORT ENGINE_URL...`.

It routes as sglang-router does. It drops engines that refuse a connection or fail their health check, and replays
nothing.
"""

import asyncio
import itertools
import sys
from collections import Counter

import aiohttp
import msgspec
from aiohttp import web

from infctl.domain.ids import stream_id
from tests.simulation.cache_aware import CacheAware

HEALTH_SECONDS = 1.0  # between checks, and for each; quicker than usual, which favours the control


class Balancer:
    def __init__(self, http: aiohttp.ClientSession) -> None:
        self._http = http
        self._healthy: set[str] = set()
        self._in_flight: Counter[str] = Counter()
        self._policy = CacheAware()
        self._numbers = itertools.count()

    async def watch(self, engine: str) -> None:
        while True:
            try:
                async with asyncio.timeout(HEALTH_SECONDS), self._http.get(f"{engine}/ready", raise_for_status=True):
                    self._healthy.add(engine)
            except aiohttp.ClientError, TimeoutError:
                self._drop(engine)
            await asyncio.sleep(HEALTH_SECONDS)

    def _drop(self, engine: str) -> None:
        self._healthy.discard(engine)
        self._policy.forget(engine)

    async def status(self, _: web.Request) -> web.Response:
        return web.json_response({"routable": sorted(self._healthy)})

    async def generate(self, request: web.Request) -> web.StreamResponse:
        body = await request.read()
        prompt = msgspec.json.decode(body)["input_ids"]
        while self._healthy:
            loads = {engine: self._in_flight[engine] for engine in sorted(self._healthy)}
            engine = self._policy.route(prompt, loads)
            self._in_flight[engine] += 1
            try:
                return await self._relay(request, engine, body)
            except aiohttp.ClientConnectorError:
                self._drop(engine)
            finally:
                self._in_flight[engine] -= 1
        raise web.HTTPServiceUnavailable

    async def _relay(self, request: web.Request, engine: str, body: bytes) -> web.StreamResponse:
        headers = {"content-type": "application/json"}
        rid = stream_id(next(self._numbers), bytes(11))  # an engine's `wire` faults spare requests with other ids
        body = body.replace(b"{", f'{{"rid": "{rid}", '.encode(), 1)
        async with self._http.post(f"{engine}/generate", data=body, headers=headers) as upstream:
            response = web.StreamResponse(status=upstream.status, headers={"content-type": upstream.content_type})
            await response.prepare(request)
            async for data in upstream.content.iter_any():
                await response.write(data)
            return response


async def main(port: str, *engines: str) -> None:
    connector = aiohttp.TCPConnector(limit=0, force_close=True)
    async with aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout()) as http:
        balancer = Balancer(http)
        app = web.Application(client_max_size=2**26)
        app.add_routes([web.post("/generate", balancer.generate), web.get("/v1/status", balancer.status)])
        runner = web.AppRunner(app, handler_cancellation=True)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", int(port)).start()
        await asyncio.gather(*map(balancer.watch, engines))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
