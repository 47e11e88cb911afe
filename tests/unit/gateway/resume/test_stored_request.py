"""A stored request stays complete across takeovers."""

import asyncio
import dataclasses

import pytest

from infctl_daemon.gateway.request.logprobs import Logprobs
from tests.support.clients.stream_client import until
from tests.support.clusters.in_process import DEFAULTS
from tests.support.store.memory_store import MemoryStore
from tests.support.store.storage import make_token_log
from tests.unit.gateway.engine_frames import commit_frame, meta
from tests.unit.gateway.journal.running_writer import running
from tests.unit.gateway.stored_requests import KEYS, REQUEST, read_request, stream_of


@pytest.mark.parametrize("top", [1, 40])
async def test_logprobs_survive_takeovers(top: int) -> None:
    store = MemoryStore()
    logprobs = Logprobs()
    lease = (await store.grant(60)).id
    with_logprobs = stream_of(f"{REQUEST}00", logprobs)
    plain = stream_of(f"{REQUEST}01")
    async with running(store) as journal:
        token_log = make_token_log(store, journal, lambda: lease, DEFAULTS.journal)
        for stream in (with_logprobs, plain):
            token_log.follow(stream, sync=False)
        for number in range(300):
            meta_info = meta((-number / 7, number), input_token_logprobs=[[None, 1, None]])
            meta_info["output_top_logprobs"] = [[[-number / 7, other, None] for other in range(top)]]
            commit_frame(logprobs, meta_info, 0, [number])
            with_logprobs.tokens.append(number)
            plain.tokens.append(-number)
            if number % 17 == 0:
                token_log.flush()
                await until(lambda: journal.lag == 0, 20, "written")
        token_log.flush()
        await until(lambda: journal.lag == 0, 20, "written")
    stored = await read_request(store)
    for term in (2, 3):
        first, second = stored.choices
        assert (first.tokens, second.tokens) == (with_logprobs.tokens, plain.tokens)
        restored = Logprobs()
        restored.restore(first.logprobs, first.about_prompt)
        assert (restored.lists, restored.offsets, restored.prompt) == (
            logprobs.lists,
            logprobs.offsets,
            logprobs.prompt,
        )
        assert not second.logprobs
        for choice in stored.choices:
            for put in choice.segments(KEYS, 0):
                await store.put(put.key, put.value)
        assert (await read_request(store, term - 1)).choices[0].tokens == first.tokens, "nobody believes a term to come"
        stored = await read_request(store, term)


async def test_ended_choice_stays_until_its_request_ends() -> None:
    store = MemoryStore()
    lease = (await store.grant(60)).id
    first = stream_of(f"{REQUEST}00")
    second = stream_of(f"{REQUEST}01")
    async with running(store) as journal:
        token_log = make_token_log(store, journal, lambda: lease, dataclasses.replace(DEFAULTS.journal, interval=0.01))
        task = asyncio.create_task(token_log.run())
        for stream in (first, second):
            token_log.follow(stream, sync=False)
            stream.tokens.append(5)
        token_log.ended(first, 0.02)
        await until(lambda: journal.lag == 0, 20, "written")
        await asyncio.sleep(0.2)
        assert [choice.tokens for choice in (await read_request(store)).choices] == [[5], [5]]
        token_log.ended(second, 0.02)

        async def is_erased() -> bool:
            return not (await store.range(KEYS.request_tokens(REQUEST))).kvs

        await until(is_erased, 20, "all of it goes")
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
