"""Reconnects: probing the owner, the state that survives a takeover, and the client's errors."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from aiohttp.test_utils import make_mocked_request

from infctl.adapters.memory_store import MemoryStore
from infctl.domain.ids import Epoch
from infctl.domain.request import events as ev
from infctl.domain.request.events import ErrorType
from infctl.domain.request.machine import Phase
from infctl.domain.request.takeover import OwnerProbe
from infctl.store.codec import Stored, encode
from infctl.store.gateway_records import GatewayRecord
from infctl.store.keys import Keys
from infctl.store.records import StreamRecord
from infctl.store.stamp import ms_of, now_ms, text_of
from infctl_daemon.gateway.auth.principal import ANYONE
from infctl_daemon.gateway.delivery import respond
from infctl_daemon.gateway.delivery.respond import caught_up
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.completions.request import read_completion
from infctl_daemon.gateway.request.logprobs import PER_ENTRY, Logprobs
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.resume.peers import Peers
from infctl_daemon.gateway.resume.stored_request import StoredChoice
from infctl_daemon.gateway.resume.takeover import Takeover
from infctl_daemon.gateway.streams.request_registry import ClientRequest
from tests.support.clusters.in_process import in_process
from tests.unit.gateway.delivery.test_readers import BUNDLE, Reader, context, say, stream_of
from tests.unit.gateway.journal.test_prompt_record import ENDPOINT, stored
from tests.unit.gateway.tokenizer.test_detokenizer import TOKENIZER, ids_of

RECORD = StreamRecord(
    stream="r1", owner="a", term=1, attempt=1, state="DECODING", owner_peer="http://127.0.0.1:7", owner_loopback="here",
    model="m", contract="continuable",
)  # fmt: skip


def takeover_at(loopback: str, store: MemoryStore) -> Takeover:
    async def probe(*asked: object) -> OwnerProbe:
        return OwnerProbe.REFUSED

    requests = SimpleNamespace(find=lambda _: None)
    peers = SimpleNamespace(probe_owner=probe)
    return Takeover(context(loopback=loopback), store, store, requests, None, None, peers, None, lambda _: None, None)


async def test_an_answer_whose_last_token_completed_a_stop_string_ends_where_it_comes_back() -> None:
    stream = stream_of(["STOP"])
    reader = Reader("completion")
    said = ids_of("a STOP")
    stream.state = replace(stream.state, phase=Phase.ADMITTED, epoch=Epoch(2, 0), launch="", committed=len(said))
    stream._dispatcher.dispatch = lambda *_, **__: pytest.fail("a worker would go on past the end")
    stream.restore(said)
    stream.feed(ev.TakenOver())
    stream.show(reader.part)
    reader.read()
    assert (reader.text, reader.ids, reader.end) == ("a ", said, "stop")
    assert (stream.state.phase, stream.matched) == (Phase.COMPLETED, "STOP")


async def test_a_refusal_at_our_own_loopback_says_nothing_of_an_owner_on_another_host() -> None:
    assert await takeover_at("here", MemoryStore())._probe_owner(RECORD) is OwnerProbe.REFUSED
    assert await takeover_at("there", MemoryStore())._probe_owner(RECORD) is OwnerProbe.SILENCE
    routed = msgspec.structs.replace(RECORD, owner_peer="http://10.0.0.1:7")
    assert await takeover_at("there", MemoryStore())._probe_owner(routed) is OwnerProbe.REFUSED


async def test_a_later_process_with_the_owners_name_does_not_keep_the_owner_alive() -> None:
    store = MemoryStore()
    takeover = takeover_at("here", store)
    key = Keys().gateway("a")
    assert not await takeover._leased(RECORD)
    for peer, leased in ((RECORD.owner_peer, True), ("http://127.0.0.1:8", False)):
        await store.put(key, encode(GatewayRecord(gateway="a", incarnation="x", url="", peer=peer)))
        assert await takeover._leased(RECORD) is leased
    await store.put(key, b"?")
    assert await takeover._leased(RECORD), "what cannot be read takes nothing from anybody"


async def test_a_stream_that_changes_hands_keeps_its_deadline() -> None:
    batch = read_completion(b'{"model":"m","prompt":[1,2,3]}')
    start = now_ms() - 500_000
    record = msgspec.structs.replace(RECORD, started_at=text_of(start), deadline_at=text_of(start + 600_000))
    async with in_process() as gateway:
        gateway.variants.of_stream = lambda record, ended: ServedVariant(ENDPOINT, TOKENIZER)
        choices = [StoredChoice(Stored(record, {}), [5])]
        (stream,) = gateway.restorer.restore([record], stored("completion", batch), choices).client_request.streams
    # as its record says it for the next owner
    assert stream.started_ms + stream.allowed * 1000.0 == pytest.approx(ms_of(record.deadline_at), abs=1)


async def test_a_client_that_is_ahead_hears_the_streams_own_error_or_that_it_may_come_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(respond, "CATCH_UP", 0.0)
    for error in (None, (ErrorType.NOT_RECOVERABLE, "no worker is left")):
        stream = stream_of()
        say(stream, [5])
        stream.state = replace(stream.state, epoch=Epoch(2, 1))
        stream.error = error
        call: Any = SimpleNamespace(principal=ANYONE, batch=BUNDLE, streams=[stream])
        responder = respond.Responder(context(), SimpleNamespace(find=lambda named, call=call: call), None, None, 15.0)
        with pytest.raises(ClientError) as told:
            view = respond.ResumeOptions(event_id="3-00000000")
            await responder.reconnect(make_mocked_request("GET", "/"), "r1", ANYONE, view)
        assert told.value.error is (error[0] if error else ErrorType.UNAVAILABLE)


async def test_who_waits_for_a_token_is_told_when_it_is_there_and_takes_nothing_from_others() -> None:
    stream = stream_of()
    say(stream, [5])
    stream.note = "infctl taken-over term=2 at=1"
    waits = asyncio.create_task(caught_up([(stream, 3)], 60))
    await asyncio.sleep(0)
    say(stream, [6])
    await asyncio.sleep(0.01)
    assert not waits.done()
    say(stream, [7])
    await asyncio.wait_for(waits, 20)
    assert stream.subscribers == [] and stream.note, "the next reader is told of the move"
    waits = asyncio.create_task(caught_up([(stream, 9)], 60))
    await asyncio.sleep(0)
    stream.feed(ev.AttemptFinished(Epoch(1, 1), "a-1", "length", 3))
    await asyncio.wait_for(waits, 20)


@pytest.mark.parametrize(
    ("heard", "questions"), [(OwnerProbe.REFUSED, 1), (OwnerProbe.SILENCE, 1), (OwnerProbe.OWNER, 10)]
)
async def test_clients_of_one_dead_gateway_ask_for_it_once(heard: OwnerProbe, questions: int) -> None:
    asked: list[str] = []

    async def ask(peer: str, incarnation: int, named: str) -> OwnerProbe:
        asked.append(named)
        await asyncio.sleep(0.01)
        return heard

    nothing: Any = None
    peers = Peers(*[nothing] * 8)
    peers._probe = ask  # type: ignore[method-assign]
    assert await asyncio.gather(*(peers.probe_owner("http://a", 7, f"r{n}") for n in range(10))) == [heard] * 10
    assert len(asked) == questions


async def test_an_owner_that_lets_go_after_it_was_asked_is_no_end_of_the_stream() -> None:
    said: list[object] = [ClientError(ErrorType.INVALID_REQUEST, "no such stream here", code="not_found"), "shown"]

    async def relay(*asked: object) -> object:
        if isinstance(answer := said.pop(0), Exception):
            raise answer
        return answer

    async def settle(*asked: object) -> str:
        return "http://a"

    takeover = takeover_at("here", MemoryStore())
    takeover._peers = SimpleNamespace(relay=relay)  # type: ignore[assignment]
    takeover._settle = settle  # type: ignore[method-assign, assignment]
    request = make_mocked_request("GET", "/")
    assert await takeover.reconnect(request, "r1", ANYONE, respond.ResumeOptions()) == "shown"


@pytest.mark.parametrize(("state", "ended"), [("CANCELLED", True), ("FAILED", True), ("COMPLETED", False)])
def test_only_an_answer_that_went_well_is_made_again_where_tokens_are_missing(state: str, ended: bool) -> None:
    record = msgspec.structs.replace(RECORD, state=state, committed=3)
    assert StoredChoice(Stored(record, {}), [5]).complete is ended


async def test_an_end_that_the_store_did_not_take_in_time_keeps_nobody_waiting() -> None:
    stream = stream_of()
    late = Reader("completion")
    after = Reader("completion")
    buffer = stream.held(lambda: None)
    say(stream, [5])
    stream.feed(ev.AttemptFinished(Epoch(1, 1), "a-1", "length", 1))
    buffer.expire()
    stream.show(late.part)
    assert late.answer.error is not None and late.answer.error[0] is ErrorType.UNAVAILABLE
    buffer.release(1)
    stream.show(after.part)
    after.read()
    assert after.ids == [5] and after.end == "length", "it did later"


def test_an_answer_kept_with_log_probabilities_counts_by_their_size() -> None:
    stream = stream_of()
    stream.job.logprobs = Logprobs()
    stream.job.logprobs.lists = {"output_top_logprobs": [[[-1.0, 5, None]] * 20] * 100}
    call = ClientRequest("r1", ANYONE, BUNDLE, lambda: None, {}, [stream])  # type: ignore[arg-type, return-value]
    assert call.size >= 100 * 20 * PER_ENTRY
