"""A stored request stays complete across takeovers."""

import asyncio
from types import SimpleNamespace

import pytest

from infctl.adapters.memory_store import MemoryStore
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records import StreamRecord
from infctl_daemon.gateway.auth.principal import ANYONE
from infctl_daemon.gateway.journal.token_log import JournalSettings
from infctl_daemon.gateway.request.logprobs import Logprobs
from infctl_daemon.gateway.resume.stored_request import StoredRequest, read_stored, wanted
from infctl_daemon.gateway.streams.fence import Fence
from tests.support.clients.stream_client import until
from tests.support.store.storage import make_token_log
from tests.unit.gateway.journal.test_writer import running
from tests.unit.gateway.request.test_logprobs import meta, take

KEYS = Keys()
REQUEST = "r" + "a" * 26


def stream_of(name: str, logprobs: Logprobs | None = None) -> SimpleNamespace:
    state = SimpleNamespace(epoch=SimpleNamespace(term=1), owned=True)
    fence = Fence(KEYS.stream(name), "a", 7, 1, lambda term: None)
    job = SimpleNamespace(logprobs=logprobs, deltas=[])
    caller = SimpleNamespace(principal=ANYONE)
    return SimpleNamespace(id=name, tokens=[], buffer=None, fence=fence, state=state, job=job, caller=caller)


async def kept_of(store: MemoryStore, term: int = 1) -> StoredRequest:
    for name in (f"{REQUEST}00", f"{REQUEST}01"):
        record = StreamRecord(stream=name, owner="a", term=term, attempt=1, state="DECODING")
        await store.put(KEYS.stream(name), encode(record))
    retained = read_stored(KEYS, (await store.txn([], wanted(KEYS, REQUEST))).gets)
    assert retained is not None
    return retained


@pytest.mark.parametrize("top", [1, 40])
async def test_log_probabilities_of_each_answer_are_kept_with_its_tokens(top: int) -> None:
    store = MemoryStore()
    known = Logprobs()
    lease = (await store.grant(60)).id
    listed = stream_of(f"{REQUEST}00", known)
    plain = stream_of(f"{REQUEST}01")
    async with running(store) as journal:
        ledger = make_token_log(store, journal, lambda: lease, JournalSettings())
        for stream in (listed, plain):
            ledger.follow(stream, sync=False)
        for number in range(300):
            told = meta((-number / 7, number), input_token_logprobs=[[None, 1, None]])
            told["output_top_logprobs"] = [[[-number / 7, other, None] for other in range(top)]]
            take(known, told, 0, [number])
            listed.tokens.append(number)
            plain.tokens.append(-number)
            if number % 17 == 0:
                ledger.flush()
                await until(lambda: journal.lag == 0, 20, "written")
        ledger.flush()
        await until(lambda: journal.lag == 0, 20, "written")
    retained = await kept_of(store)
    for term in (2, 3):
        first, second = retained.choices
        assert (first.tokens, second.tokens) == (listed.tokens, plain.tokens)
        again = Logprobs()
        again.restore(first.logprobs, first.about_prompt)
        assert (again.lists, again.offsets, again.prompt) == (known.lists, known.offsets, known.prompt)
        assert not second.logprobs
        for answer in retained.choices:
            for put in answer.segments(KEYS, 0):
                await store.put(put.key, put.value)
        assert (await kept_of(store, term - 1)).choices[0].tokens == first.tokens, "nobody believes a term to come"
        retained = await kept_of(store, term)


async def test_an_answer_that_ended_is_kept_until_the_last_one_of_its_request_has() -> None:
    store = MemoryStore()
    lease = (await store.grant(60)).id
    first = stream_of(f"{REQUEST}00")
    second = stream_of(f"{REQUEST}01")
    async with running(store) as journal:
        ledger = make_token_log(store, journal, lambda: lease, JournalSettings(interval=0.01))
        work = asyncio.create_task(ledger.run())
        for stream in (first, second):
            ledger.follow(stream, sync=False)
            stream.tokens.append(5)
        ledger.ended(first, 0.02)
        await until(lambda: journal.lag == 0, 20, "written")
        await asyncio.sleep(0.2)
        assert [answer.tokens for answer in (await kept_of(store)).choices] == [[5], [5]]
        ledger.ended(second, 0.02)

        async def gone() -> bool:
            return not (await store.range(KEYS.request_tokens(REQUEST))).kvs

        await until(gone, 20, "all of it goes")
        work.cancel()
        await asyncio.gather(work, return_exceptions=True)
