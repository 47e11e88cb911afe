"""Bulk stream operations: a result per stream, bounded concurrency, and no effect after an owner change."""

import asyncio
from contextlib import aclosing

import pytest

from infctl.cli.stream_batch import add_addresses, confirmation_word
from infctl.client.ops import stream_batch
from infctl.client.ops.stream_batch import BatchRequest, carry_out
from infctl.domain.errors import UsageError
from infctl.domain.operations.bulk import Fate, Outcome
from infctl.domain.operations.intents import IntentKind
from infctl.ports.store import Events, Put
from infctl.store.codec import decode, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import StreamRecord
from infctl.store.records.gateways import GatewayRecord
from infctl.store.records.intents import Intent, IntentStatus
from infctl.view.streams.filter import StreamFilter
from tests.support.store.memory_store import MemoryStore

KEYS = Keys()


def record(number: int, **more: object) -> StreamRecord:
    fields = {"owner": "gw1", "term": 1, "attempt": 1, "state": "DECODING", **more}
    return StreamRecord(stream=f"r{number:026d}".translate(str.maketrans("0189", "abcd")), **fields)  # type: ignore[arg-type]


class Gateway:
    """Carries out every intent with the outcome that its stream is to have; `max_open` were open at once."""

    def __init__(self, store: MemoryStore, outcomes: dict[str, tuple[str, str]]) -> None:
        self._store = store
        self._outcomes = outcomes
        self.open = self.max_open = 0

    async def run(self) -> None:
        async for item in self._store.watch(KEYS.intents, start_revision=1):
            for event in item.events if isinstance(item, Events) else ():
                if event.value is not None and len(KEYS.parts(event.key)) == 2:
                    self.open += 1
                    self.max_open = max(self.max_open, self.open)
                    asyncio.get_running_loop().call_later(
                        0.01, lambda v=event.value: asyncio.ensure_future(self._finish(v))
                    )

    async def _finish(self, value: bytes) -> None:
        intent = decode(Intent, value)
        state, outcome = self._outcomes.get(intent.target.removeprefix("stream/"), ("done", "migrated"))
        self.open -= 1
        status = IntentStatus(intent=intent.intent, executor="gateway/gw1", state=state, outcome=outcome)
        await self._store.put(KEYS.intent_status(intent.intent, "gw1"), encode(status))


async def test_a_stream_whose_gateway_does_not_respond_stays_open(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream_batch, "OUTCOME_TIMEOUT_S", 0.01)
    store = MemoryStore()
    await store.put(KEYS.gateway("gw1"), encode(GatewayRecord(gateway="gw1", incarnation="x", url="")))
    outcomes = [
        outcome async for outcome in carry_out(store, KEYS, [record(0), record(1)], BatchRequest(IntentKind.MIGRATE, 1))
    ]
    assert [outcome.fate for outcome in outcomes] == [Fate.OPEN] * 2, "a timeout frees the slot for the next stream"
    assert "no response from its gateway" in outcomes[0].message


async def test_outcome_per_stream_with_bounded_concurrency() -> None:
    store = MemoryStore()
    lease = (await store.grant(60)).id
    await store.txn(
        [], [Put(KEYS.gateway("gw1"), encode(GatewayRecord(gateway="gw1", incarnation="x", url="")), lease)]
    )
    streams = [record(n) for n in range(8)]
    refused, overtaken, failed, ended = (stream.stream for stream in streams[:4])
    streams += [record(8, owner="gone"), record(9, state="COMPLETED")]
    statuses = {refused: ("failed", "refused"), overtaken: ("expired", "expired"), failed: ("failed", "failed"),
            ended: ("done", "unchanged")}  # fmt: skip
    gateway = Gateway(store, statuses)
    task = asyncio.create_task(gateway.run())
    fates = {}
    async with aclosing(carry_out(store, KEYS, streams, BatchRequest(IntentKind.MIGRATE, 3))) as outcomes:
        async for outcome in outcomes:
            fates[outcome.stream] = outcome.fate
    task.cancel()
    expected = [Fate.REFUSED, Fate.OVERTAKEN, Fate.FAILED, Fate.ENDED, *[Fate.DONE] * 4, Fate.REFUSED, Fate.ENDED]
    assert fates == {stream.stream: fate for stream, fate in zip(streams, expected, strict=True)}
    assert gateway.max_open <= 3
    intents = [decode(Intent, kv.value) for kv in (await store.range(KEYS.intents)).kvs if len(KEYS.parts(kv.key)) == 2]
    assert len(intents) == 8, "nothing is wanted of a gateway that is gone, nor of a stream that has ended"
    assert all(intent.parameters["terms"] == {intent.target.removeprefix("stream/"): 1} for intent in intents)


async def test_timeout_during_an_outage_names_etcd(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream_batch, "OUTCOME_TIMEOUT_S", 0.3)
    store = MemoryStore()
    messages = list[str]()
    collected = list[Outcome]()
    await store.put(KEYS.gateway("gw1"), encode(GatewayRecord(gateway="gw1", incarnation="x", url="")))

    async def cut_off() -> None:
        async for item in store.watch(KEYS.intents, start_revision=1):
            if isinstance(item, Events):
                store.unavailable = True
                return

    cut = asyncio.create_task(cut_off())
    async with aclosing(
        carry_out(store, KEYS, [record(1)], BatchRequest(IntentKind.CANCEL, 1), messages.append)
    ) as outcomes:
        async for outcome in outcomes:
            collected.append(outcome)
    await cut
    assert [(outcome.fate, outcome.message) for outcome in collected] == [(Fate.OPEN, "etcd is unreachable")]
    assert len(messages) == 1 and messages[0].startswith("etcd is unreachable")


def test_address_aliases_and_confirmation_word() -> None:
    for words, name in (
        (["g/a"], "group/a"), (["hosts/n"], "node/n"), (["group/a", "node/n"], "streams"), (["s/r2"], "streams"),
    ):  # fmt: skip
        assert confirmation_word(add_addresses(words, StreamFilter())) == name
    for word in ("a", "pool/p", "group/"):
        with pytest.raises(UsageError):
            add_addresses([word], StreamFilter())
