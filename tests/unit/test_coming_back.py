"""A client that comes back: who is taken for gone, what a stream keeps on its way, and what its client is told."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from aiohttp import ClientTimeout
from aiohttp.test_utils import make_mocked_request

from infctl.adapters.memory_store import MemoryStore
from infctl.domain import request_events as ev
from infctl.domain.ids import Epoch
from infctl.domain.model import Contract, Limits
from infctl.domain.request import Phase
from infctl.domain.request_events import ErrorType
from infctl.domain.takeover import Heard
from infctl.store.codec import Stored, encode
from infctl.store.keys import Keys
from infctl.store.records import GatewayRecord, StreamRecord
from infctl.store.stamp import ms_of, now_ms, text_of
from infctl_daemon.gateway import respond
from infctl_daemon.gateway.body_completion import read_completion
from infctl_daemon.gateway.caller import Caller
from infctl_daemon.gateway.calls import Call
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.kept import KeptAnswer
from infctl_daemon.gateway.logprobs import PER_ENTRY, Logprobs
from infctl_daemon.gateway.lookout import caught_up
from infctl_daemon.gateway.order import Served, SurfaceName
from infctl_daemon.gateway.peers import QUIET, Peers
from infctl_daemon.gateway.precedents import Precedents
from infctl_daemon.gateway.prepare import Orders, prepare
from infctl_daemon.gateway.principal import ANYONE
from infctl_daemon.gateway.revive import revive
from infctl_daemon.gateway.script import script_of
from infctl_daemon.gateway.serve import serve
from infctl_daemon.gateway.takeover import Takeover
from tests.unit.test_detok import TOKENIZER, ids_of
from tests.unit.test_readers import BUNDLE, Core, Reader, say, stream_of
from tests.unit.test_scripts import ENDPOINT, jobs_of

RECORD = StreamRecord(
    stream="r1", owner="a", term=1, attempt=1, state="DECODING", owner_peer="http://127.0.0.1:7", owner_loopback="here",
    model="m", contract="continuable",
)  # fmt: skip


def takeover_at(loopback: str, store: MemoryStore) -> Takeover:
    async def hear(*asked: object) -> Heard:
        return Heard.REFUSED

    core: Any = SimpleNamespace(loopback=loopback)
    peers: Any = SimpleNamespace(hear=hear)
    return Takeover(core, store, Keys(), peers, lambda: 0, lambda: 0, lambda _: None)


async def test_an_answer_whose_last_token_completed_a_stop_string_ends_where_it_comes_back() -> None:
    stream, reader = stream_of(["STOP"]), Reader("completion")
    said = ids_of("a STOP")
    stream.state = replace(stream.state, phase=Phase.ADMITTED, epoch=Epoch(2, 0), launch="", committed=len(said))
    stream.core.dispatch = lambda *_, **__: pytest.fail("a worker would go on past the end")
    stream.restore(said)
    stream.feed(ev.TakenOver())
    stream.show(reader.part)
    reader.read()
    assert (reader.text, reader.ids, reader.end) == ("a ", said, "stop")
    assert (stream.state.phase, stream._matched) == (Phase.COMPLETED, "STOP")


async def test_a_refusal_at_our_own_loopback_says_nothing_of_an_owner_on_another_host() -> None:
    assert await takeover_at("here", MemoryStore())._hear(RECORD) is Heard.REFUSED
    assert await takeover_at("there", MemoryStore())._hear(RECORD) is Heard.SILENCE
    routed = msgspec.structs.replace(RECORD, owner_peer="http://10.0.0.1:7")
    assert await takeover_at("there", MemoryStore())._hear(routed) is Heard.REFUSED


async def test_a_later_process_with_the_owners_name_does_not_keep_the_owner_alive() -> None:
    store = MemoryStore()
    takeover, key = takeover_at("here", store), Keys().gateway("a")
    assert not await takeover._leased(RECORD)
    for peer, leased in ((RECORD.owner_peer, True), ("http://127.0.0.1:8", False)):
        await store.put(key, encode(GatewayRecord(gateway="a", incarnation="x", url="", peer=peer)))
        assert await takeover._leased(RECORD) is leased
    await store.put(key, b"?")
    assert await takeover._leased(RECORD), "what cannot be read takes nothing from anybody"


async def test_a_stream_that_changes_hands_keeps_its_deadline() -> None:
    bundle = read_completion(b'{"model":"m","prompt":[1,2,3]}')
    script = script_of("r1", SurfaceName.COMPLETION, 7, bundle, jobs_of(bundle), resume=True, sync=False)
    core: Any = Core()
    core.limits = Limits()
    core.variants = SimpleNamespace(of_stream=lambda record, ended: Served(ENDPOINT, TOKENIZER))
    start = now_ms() - 500_000
    record = msgspec.structs.replace(RECORD, started_at=text_of(start), deadline_at=text_of(start + 600_000))
    (stream,) = revive(core, [record], script, [KeptAnswer(Stored(record, {}), [5])]).call.streams
    # as `Core.record` writes it for the next owner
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
        call: Any = SimpleNamespace(who=ANYONE, bundle=BUNDLE, streams=[stream])
        core: Any = SimpleNamespace(calls=SimpleNamespace(find=lambda named, call=call: call))
        with pytest.raises(ClientError) as told:
            view = respond.View(mark="3-00000000")
            await respond.come_back(make_mocked_request("GET", "/"), core, "r1", ANYONE, 15.0, view)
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
    assert stream.parts == [] and stream.note, "the next reader is told of the move"
    waits = asyncio.create_task(caught_up([(stream, 9)], 60))
    await asyncio.sleep(0)
    stream.feed(ev.AttemptFinished(Epoch(1, 1), "a-1", "length", 3))
    await asyncio.wait_for(waits, 20)


@pytest.mark.parametrize(("heard", "questions"), [(Heard.REFUSED, 1), (Heard.SILENCE, 1), (Heard.OWNER, 10)])
async def test_clients_of_one_dead_gateway_ask_for_it_once(heard: Heard, questions: int) -> None:
    asked: list[str] = []

    async def ask(peer: str, incarnation: int, named: str) -> Heard:
        asked.append(named)
        await asyncio.sleep(0.01)
        return heard

    nothing: Any = None
    peers = Peers(nothing, nothing, nothing, nothing, 15.0, nothing, nothing)
    peers._ask = ask  # type: ignore[method-assign]
    assert await asyncio.gather(*(peers.hear("http://a", 7, f"r{n}") for n in range(10))) == [heard] * 10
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
    takeover._core = SimpleNamespace(leaving=False, calls=SimpleNamespace(find=lambda _: None))  # type: ignore[assignment]
    takeover._peers = SimpleNamespace(relay=relay)  # type: ignore[assignment]
    takeover._settle = settle  # type: ignore[method-assign, assignment]
    request = make_mocked_request("GET", "/")
    assert await takeover.come_back(request, "r1", ANYONE, 15.0, respond.View()) == "shown"


@pytest.mark.parametrize("stream", [True, False])
async def test_only_a_stream_must_say_something_while_it_runs(stream: bool) -> None:
    asked: list[ClientTimeout] = []

    def get(url: str, *, timeout: ClientTimeout, **rest: object) -> object:
        asked.append(timeout)
        raise ClientError(ErrorType.UNAVAILABLE, "enough")

    nothing: Any = SimpleNamespace(text="", limits=Limits(), towards=lambda peer: {}, get=get)
    peers = Peers(nothing, nothing, nothing, nothing, 15.0, nothing, nothing)
    with pytest.raises(ClientError):
        await peers.relay(make_mocked_request("GET", "/"), "http://a", "r1", ANYONE, respond.View(stream=stream))
    assert asked[0].sock_read == (QUIET if stream else Limits().request_deadline)


@pytest.mark.parametrize(("state", "ended"), [("CANCELLED", True), ("FAILED", True), ("COMPLETED", False)])
def test_only_an_answer_that_went_well_is_made_again_where_tokens_are_missing(state: str, ended: bool) -> None:
    record = msgspec.structs.replace(RECORD, state=state, committed=3)
    assert KeptAnswer(Stored(record, {}), [5]).whole is ended


async def test_an_end_that_the_store_did_not_take_in_time_keeps_nobody_waiting() -> None:
    stream, late, after = stream_of(), Reader("completion"), Reader("completion")
    hold = stream.held(lambda: None)
    say(stream, [5])
    stream.feed(ev.AttemptFinished(Epoch(1, 1), "a-1", "length", 1))
    hold.give_up()
    stream.show(late.part)
    assert late.answer.error is not None and late.answer.error[0] is ErrorType.UNAVAILABLE
    hold.release(1)
    stream.show(after.part)
    after.read()
    assert after.ids == [5] and after.end == "length", "it did later"


async def test_a_request_that_waited_for_room_does_not_begin_at_a_gateway_that_stops() -> None:
    async def enter(*asked: object) -> None:
        core.leaving = True

    core: Any = SimpleNamespace(
        leaving=False, joining=None, now=lambda: 0.0, promise=lambda job: (Contract.EXACT, ""),
        allowed=lambda caller: 600.0, new_stream_id=lambda: "r1", admission=SimpleNamespace(enter=enter),
    )  # fmt: skip
    core.precedents = Precedents(object, core.now)
    bundle = read_completion(b'{"model":"m","prompt":[1,2,3]}')
    request = make_mocked_request("POST", "/v1/completions")
    variants = [Served(ENDPOINT, TOKENIZER)]
    core.variants = SimpleNamespace(of=lambda *asked: variants)
    orders = Orders(core, "m", "", partial(prepare, core, Caller(), SurfaceName.COMPLETION, 0.0, bundle))
    with pytest.raises(ClientError, match="stops"):
        await serve(request, core, orders, 15.0)


def test_an_answer_kept_with_log_probabilities_counts_by_their_size() -> None:
    stream = stream_of()
    stream.job.logprobs = Logprobs()
    stream.job.logprobs.lists = {"output_top_logprobs": [[[-1.0, 5, None]] * 20] * 100}
    call = Call("r1", ANYONE, BUNDLE, lambda: None, {}, [stream])  # type: ignore[arg-type, return-value]
    assert call.size >= 100 * 20 * PER_ENTRY
