"""Fills a gateway's history with made-up requests, and serves it as an admin port does."""

import math
import random
from contextlib import asynccontextmanager, closing

from aiohttp import web
from aiohttp.test_utils import TestServer

from infctl.domain.ids import stream_id
from infctl.store.records.gateways import GatewayRecord
from infctl.store.records.history import RequestRow
from infctl.store.stamp import text_of
from infctl_daemon.gateway.admin.history_routes import HistoryRoutes
from infctl_daemon.gateway.errors import typed_errors
from infctl_daemon.gateway.history.database import Batch, HistoryDatabase, HistorySettings


def make_row(started_ms, rng: random.Random, **fields) -> RequestRow:
    """Return a chat of about the sizes in Mooncake's conversation trace."""
    request_id = stream_id(int(started_ms), rng.randbytes(11))
    prefill_ms = int(rng.lognormvariate(math.log(400), 1))
    slot_ms = int(rng.expovariate(1 / 3000)) if rng.random() < 0.1 else 0
    output_tokens = int(rng.expovariate(1 / 340))
    prompt_tokens = int(rng.lognormvariate(math.log(6900), 1))
    defaults = {
        "started_at": text_of(started_ms),
        "duration_ms": 8 + slot_ms + prefill_ms + 45 * output_tokens,
        "gateway_id": "gateway-1",
        "id": request_id,
        "request_id": request_id,
        "key": "team",
        "api": "chat",
        "model": "tiny",
        "group": f"tiny-{rng.randrange(8)}",
        "choices": 1,
        "prompt_tokens": prompt_tokens,
        "cached_tokens": prompt_tokens // 2,
        "output_tokens": output_tokens,
        "requests_ahead": rng.randrange(200),
        "ttft_ms": 8 + slot_ms + prefill_ms,
        "prepare_ms": 8,
        "slot_ms": slot_ms,
        "prefill_ms": prefill_ms,
        "decode_ms": 45 * output_tokens,
    }
    return RequestRow(**defaults | fields)


def fill(settings: HistorySettings, rows, now_ms, name="gw1") -> None:
    """Write the rows and their sums and delete what is too old or too much, as a gateway that then stops."""
    with closing(HistoryDatabase(settings, name)) as database:
        database.write(Batch(rows=list(rows), peers={name}, is_last=True), int(now_ms))
        while database.add_to_sums() or database.make_room() or database.delete_old(int(now_ms)):
            pass


@asynccontextmanager
async def serving(settings: HistorySettings | None, name="gw1"):
    """Yield the record of a gateway whose admin port has only the history."""

    async def add_name(request, response):
        response.headers["x-infctl-gateway"] = name

    app = web.Application(middlewares=[typed_errors])
    app.on_response_prepare.append(add_name)
    HistoryRoutes(settings).add_to(app.router)
    async with TestServer(app) as server:
        admin = str(server.make_url("")).rstrip("/")
        yield GatewayRecord(gateway=name, incarnation="a", url="", stats={"admin": admin})
