"""Reconnects: probing the owner, the state that survives a takeover, and the client's errors."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest
from aiohttp.test_utils import make_mocked_request

from infctl.domain.ids import Epoch
from infctl.domain.request import events as ev
from infctl.domain.request.events import ErrorType
from infctl.domain.request.machine import Phase
from infctl.domain.request.takeover import OwnerProbe
from infctl.store.codec import Stored, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import StreamRecord
from infctl.store.records.gateways import GatewayRecord
from infctl.store.stamp import ms_of, now_ms, text_of
from infctl_daemon.gateway.auth.principal import ANYONE
from infctl_daemon.gateway.delivery import respond
from infctl_daemon.gateway.delivery.respond import wait_for_positions
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.completions.request import read_completion
from infctl_daemon.gateway.request.logprobs import BYTES_PER_ENTRY, Logprobs
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.resume.peers import Peers
from infctl_daemon.gateway.resume.stored_request import StoredChoice
from infctl_daemon.gateway.resume.takeover import Takeover
from infctl_daemon.gateway.streams.request_registry import ClientRequest
from tests.support.clusters.in_process import in_process
from tests.support.store.memory_store import MemoryStore
from tests.unit.gateway.byte_tokenizers import TOKENIZER, ids_of
from tests.unit.gateway.endpoint_records import ENDPOINT
from tests.unit.gateway.fake_streams import BATCH, Reader, context, feed_tokens, stream_of
from tests.unit.gateway.stored_requests import stored

RECORD = StreamRecord(
    stream="r1", owner="a", term=1, attempt=1, state="DECODING", owner_peer="http://127.0.0.1:7", owner_loopback="here",
    model="m", contract="continuable",
)  # fmt: skip


def takeover_at(loopback: str, store: MemoryStore) -> Takeover:
    async def probe(*args: object) -> OwnerProbe:
        return OwnerProbe.REFUSED

    requests = SimpleNamespace(find=lambda _: None)
    peers = SimpleNamespace(probe_owner=probe, siblings=[], others=[], find_owner=AsyncMock(return_value=""))
    peers.sibling_timed_out_at = float("-inf")
    return Takeover(context(loopback=loopback), store, store, requests, None, None, peers, None, lambda _: None, None)


async def test_takeover_after_a_stop_string_ends_the_stream() -> None:
    stream = stream_of(["STOP"])
    reader = Reader("completion")
    ids = ids_of("a STOP")
    stream.state = replace(stream.state, phase=Phase.ADMITTED, epoch=Epoch(2, 0), launch="", committed=len(ids))
    stream._dispatcher.dispatch = lambda *_, **__: pytest.fail("a worker would go on past the end")
    stream.restore(ids)
    stream.feed(ev.TakenOver())
    stream.subscribe(reader.part)
    reader.read()
    assert (reader.text, reader.ids, reader.end) == ("a ", ids, "stop")
    assert (stream.state.phase, stream.matched) == (Phase.COMPLETED, "STOP")


async def test_other_hosts_loopback_is_not_probed() -> None:
    assert await takeover_at("here", MemoryStore())._probe_owner(RECORD) is OwnerProbe.REFUSED
    assert await takeover_at("there", MemoryStore())._probe_owner(RECORD) is OwnerProbe.SILENCE
    routed = msgspec.structs.replace(RECORD, owner_peer="http://10.0.0.1:7")
    assert await takeover_at("there", MemoryStore())._probe_owner(routed) is OwnerProbe.REFUSED


async def test_successors_lease_is_not_the_owners() -> None:
    store = MemoryStore()
    takeover = takeover_at("here", store)
    key = Keys().gateway("a")
    assert not await takeover._holds_lease(RECORD)
    for peer, leased in ((RECORD.owner_peer, True), ("http://127.0.0.1:8", False)):
        await store.put(key, encode(GatewayRecord(gateway="a", incarnation="x", url="", peer=peer)))
        assert await takeover._holds_lease(RECORD) is leased
    await store.put(key, b"?")
    assert await takeover._holds_lease(RECORD), "what cannot be read takes nothing from anybody"


async def test_takeover_keeps_the_deadline() -> None:
    batch = read_completion(b'{"model":"m","prompt":[1,2,3]}')
    start = now_ms() - 500_000
    record = msgspec.structs.replace(RECORD, started_at=text_of(start), deadline_at=text_of(start + 600_000))
    async with in_process() as gateway:
        gateway.variants.of_stream = lambda record, ended: ServedVariant(ENDPOINT, TOKENIZER)
        choices = [StoredChoice(Stored(record, {}), [5])]
        (stream,) = gateway.restorer.restore([record], stored("completion", batch), choices).client_request.streams
    # as its record says it for the next owner
    assert stream.started_ms + stream.timeout_seconds * 1000.0 == pytest.approx(ms_of(record.deadline_at), abs=1)


async def test_client_ahead_of_the_stream_gets_an_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(respond, "CATCH_UP_SECONDS", 0.0)
    for error in (None, (ErrorType.NOT_RECOVERABLE, "no worker is left")):
        stream = stream_of()
        feed_tokens(stream, [5])
        stream.state = replace(stream.state, epoch=Epoch(2, 1))
        stream.error = error
        client_request: Any = SimpleNamespace(principal=ANYONE, batch=BATCH, streams=[stream])
        responder = respond.Responder(
            context(),
            SimpleNamespace(find=lambda request_id, client_request=client_request: client_request),
            None,
            None,
            15.0,
        )
        with pytest.raises(ClientError) as raised:
            options = respond.ResumeOptions(event_id="3-00000000")
            await responder.reconnect(make_mocked_request("GET", "/"), "r1", ANYONE, options)
        assert raised.value.error is (error[0] if error else ErrorType.UNAVAILABLE)


async def test_caught_up_waits_and_keeps_the_note() -> None:
    stream = stream_of()
    feed_tokens(stream, [5])
    stream.note = "infctl taken-over term=2 at=1"
    waiter = asyncio.create_task(wait_for_positions([(stream, 3)], 60))
    await asyncio.sleep(0)
    feed_tokens(stream, [6])
    await asyncio.sleep(0.01)
    assert not waiter.done()
    feed_tokens(stream, [7])
    await asyncio.wait_for(waiter, 20)
    assert stream.subscribers == [] and stream.note, "the next reader is told of the move"
    waiter = asyncio.create_task(wait_for_positions([(stream, 9)], 60))
    await asyncio.sleep(0)
    stream.feed(ev.AttemptFinished(Epoch(1, 1), "a-1", "length", 3))
    await asyncio.wait_for(waiter, 20)


@pytest.mark.parametrize(
    ("finding", "probe_count"), [(OwnerProbe.REFUSED, 1), (OwnerProbe.SILENCE, 1), (OwnerProbe.OWNER, 10)]
)
async def test_dead_owner_is_probed_once(finding: OwnerProbe, probe_count: int) -> None:
    probed: list[str] = []

    async def probe(peer: str, incarnation: int, request_id: str) -> OwnerProbe:
        probed.append(request_id)
        await asyncio.sleep(0.01)
        return finding

    nothing: Any = None
    peers = Peers(*[nothing] * 8)
    peers._probe = probe  # type: ignore[method-assign]
    assert await asyncio.gather(*(peers.probe_owner("http://a", 7, f"r{n}") for n in range(10))) == [finding] * 10
    assert len(probed) == probe_count


async def test_relay_retries_after_not_found() -> None:
    replies: list[object] = [ClientError(ErrorType.INVALID_REQUEST, "no such stream here", code="not_found"), "shown"]

    async def relay(*args: object) -> object:
        if isinstance(answer := replies.pop(0), Exception):
            raise answer
        return answer

    async def resolve_owner(*args: object) -> str:
        return "http://a"

    takeover = takeover_at("here", MemoryStore())
    takeover._peers.relay = relay
    takeover._resolve_owner = resolve_owner  # type: ignore[method-assign, assignment]
    request = make_mocked_request("GET", "/")
    assert await takeover.reconnect(request, "r1", ANYONE, respond.ResumeOptions()) == "shown"


@pytest.mark.parametrize(("state", "ended"), [("CANCELLED", True), ("FAILED", True), ("COMPLETED", False)])
def test_only_a_completed_choice_needs_all_tokens(state: str, ended: bool) -> None:
    record = msgspec.structs.replace(RECORD, state=state, committed=3)
    assert StoredChoice(Stored(record, {}), [5]).complete is ended


async def test_late_journal_fails_readers_until_written() -> None:
    stream = stream_of()
    late = Reader("completion")
    after = Reader("completion")
    buffer = stream.start_buffering(lambda: None)
    feed_tokens(stream, [5])
    stream.feed(ev.AttemptFinished(Epoch(1, 1), "a-1", "length", 1))
    buffer.expire()
    stream.subscribe(late.part)
    assert late.answer.error is not None and late.answer.error[0] is ErrorType.UNAVAILABLE
    buffer.release(1)
    stream.subscribe(after.part)
    after.read()
    assert after.ids == [5] and after.end == "length", "it did later"


def test_request_size_includes_logprobs() -> None:
    stream = stream_of()
    stream.job.logprobs = Logprobs()
    stream.job.logprobs.lists = {"output_top_logprobs": [[[-1.0, 5, None]] * 20] * 100}
    client_request = ClientRequest("r1", ANYONE, BATCH, lambda: None, {}, [stream])  # type: ignore[arg-type, return-value]
    assert client_request.size >= 100 * 20 * BYTES_PER_ENTRY
