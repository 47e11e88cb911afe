"""Measures the tokens a second of one group, through a gateway and straight from its engine."""

import asyncio
import time
from contextlib import AsyncExitStack

from infctl.client.drill.chat_server import ChatServer, Progress, RequestFailed
from infctl.client.drill.servers import list_chat_endpoints, reach_engine, reach_gateway
from infctl.client.drill.target import DrillTarget
from infctl.domain.drill.parity import MIGRATION
from infctl.domain.errors import DeadlineExceeded, InfctlError
from infctl.view.reports.check_steps import Throughput

STREAMS = 16  # a batch, but few enough for one Python process to read at a GPU's speed
TOKENS = 128  # so that decoding outweighs the prefill
ROUNDS = 3  # the fewest with a median that ignores one disturbed round
LIMIT_SECONDS = 900.0  # that of the parity drill; enough for about 20 tokens a second
_CHAT = {**MIGRATION.body, "max_tokens": TOKENS, "ignore_eos": True}


async def measure_throughput(target: DrillTarget) -> Throughput:
    """Send the same batches both ways in turn. Raises Conflict if it cannot start, or InfctlError."""
    try:
        async with AsyncExitStack() as clients, asyncio.timeout(LIMIT_SECONDS):
            return await _measure(target, clients)
    except TimeoutError:
        raise DeadlineExceeded(f"the measurement took more than {LIMIT_SECONDS:g} s", hint="infctl top") from None
    except RequestFailed as error:
        raise InfctlError(str(error), reason="DrillFailed", hint="infctl doctor") from None


async def _measure(target: DrillTarget, clients: AsyncExitStack) -> Throughput:
    endpoint = (await list_chat_endpoints(target))[0]
    streams = min(STREAMS, endpoint.max_running)
    gateway_rates: list[float] = []
    engine_rates: list[float] = []
    turns = [(await reach_gateway(target, endpoint, clients), gateway_rates)]
    engine_problem = ""
    try:
        turns.append((await reach_engine(target, endpoint, clients), engine_rates))
    except RequestFailed as error:
        engine_problem = str(error)
    for server, _ in turns:  # the first batch of a size may compile kernels
        await _time_batch(server, streams)
    for _ in range(ROUNDS):
        for server, rates in turns:
            rates.append(await _time_batch(server, streams))
        turns.reverse()
    return Throughput(
        group=endpoint.group,
        streams=streams,
        tokens=TOKENS,
        gateway_rates=gateway_rates,
        engine_rates=engine_rates,
        engine_problem=engine_problem,
    )


async def _time_batch(server: ChatServer, streams: int) -> float:
    """Return the output tokens a second of simultaneous chats. Raises RequestFailed."""
    began = time.monotonic()
    chats = [asyncio.create_task(server.chat(_CHAT, Progress(), stream=True)) for _ in range(streams)]
    try:
        answers = await asyncio.gather(*chats)
    finally:
        for chat in chats:
            chat.cancel()
        await asyncio.gather(*chats, return_exceptions=True)
    return sum(len(answer.output_ids) for answer in answers) / (time.monotonic() - began)
