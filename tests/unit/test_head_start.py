"""A head start is seen by the clock alone: an engine hears once of what is let in, and keeps nothing of the rest."""

import asyncio
import hashlib
import json
import time
from dataclasses import replace

import pytest
from aiohttp import web

from infctl.config.access import Access
from infctl.domain.api_key import ApiKey, KeyLimits
from infctl_daemon.gateway import head_start as module
from infctl_daemon.gateway.connections import ClientRunner
from infctl_daemon.gateway.engine_request import address
from infctl_daemon.gateway.gate import Gate
from infctl_daemon.gateway.http import client_app
from infctl_daemon.gateway.site import open_port
from infctl_daemon.runtime import log
from tests.support.one_core import one_core
from tests.support.witness import until
from tests.unit.test_detok import TOKENIZER
from tests.unit.test_metrics import endpoint

KEY = ApiKey("amy", hashlib.sha256(b"k").digest())
SHOWN = "authorization: Bearer k\r\n"


def post(body='{"input_ids": [1, 2]}', headers=SHOWN, path="/generate"):
    return f"POST {path} HTTP/1.1\r\nhost: h\r\n{headers}Content-Length: {len(body)}\r\n\r\n{body}".encode()


class Scene:
    """A gateway's port, and an engine that answers with the prompt. `heard` and `aborted` are what that was sent."""

    def __init__(self):
        self.heard, self.aborted = [], []

    async def generate(self, request):
        self.heard.append(body := await request.json())
        said = {"output_ids": body["input_ids"], "meta_info": {"finish_reason": {"type": "length"}}}
        return web.Response(text=f"data: {json.dumps(said)}\n\ndata: [DONE]\n\n")

    async def abort(self, request):
        self.aborted.append((await request.json())["rid"])
        return web.Response()

    async def ask(self, data, connection=None):
        """Status and body."""
        reader, writer = connection or await asyncio.open_connection(*self.at)
        writer.write(data)
        async with asyncio.timeout(20):
            head = await reader.readuntil(b"\r\n\r\n")
            body = await reader.readexactly(int(head.partition(b"Content-Length: ")[2].split()[0]))
        if connection is None:
            writer.close()
        return int(head.split()[1]), json.loads(body)

    @property
    def counts(self):
        return self.core.counters["head_starts_taken"], self.core.counters["head_starts_recalled"]

    async def warm(self):
        for _ in range(2):
            assert (await self.ask(post()))[0] == 200
        assert self.counts == (1, 0)


@pytest.fixture
async def scene(tmp_path):
    scene, engine, keys = Scene(), web.Application(), tmp_path / "keys.yaml"
    engine.add_routes([web.post("/generate", scene.generate), web.post("/abort_request", scene.abort)])
    keys.write_text(f"keys: [{{name: amy, sha256: {KEY.digest.hex()}}}]")
    async with one_core(engine, endpoint("a"), TOKENIZER) as core:
        gate = Gate(Access(keys_file=keys), log.get("test"), core.counters)
        core.head_starts.keys = gate.keyring.edition
        runner = ClientRunner(client_app(core, gate, 1 << 20, 15.0), ahead=core.head_starts.give)
        scene.core, scene.keyring = core, gate.keyring
        scene.at = address(await open_port(runner, ("127.0.0.1", 0), "--listen", gate.door, None))
        yield scene
        await runner.cleanup()


@pytest.mark.parametrize("kept", [False, True], ids=["new connections", "one connection"])
@pytest.mark.parametrize("text", [False, True], ids=["ids", "text"])
async def test_from_the_second_on_requests_of_a_kind_have_one_and_each_gets_its_own_answer(scene, kept, text):
    connection = await asyncio.open_connection(*scene.at) if kept else None
    for limit, prompt in enumerate(["one", "and two", "three"], 9):
        ids = TOKENIZER.encode(prompt).ids
        body = ({"text": prompt} if text else {"input_ids": ids}) | {"sampling_params": {"max_new_tokens": limit}}
        _, answer = await scene.ask(post(json.dumps(body), f"{SHOWN}X-Request-Id: {limit}\r\n"), connection)
        assert answer["output_ids"] == ids
        assert scene.heard[-1]["rid"].startswith(answer["meta_info"]["id"])
        assert scene.heard[-1]["sampling_params"]["max_new_tokens"] == limit
    assert scene.counts == (2, 0) and len(scene.heard) == 3
    if connection:
        connection[1].close()


async def test_of_many_at_once_nobody_gets_the_answer_of_another(scene):
    async def client(number):
        connection = await asyncio.open_connection(*scene.at)
        for turn in range(20):
            _, answer = await scene.ask(post(json.dumps({"input_ids": [number, turn]})), connection)
            assert answer["output_ids"] == [number, turn]
        connection[1].close()

    await asyncio.gather(*map(client, range(6)))
    assert scene.counts[0] and len({body["rid"] for body in scene.heard}) == len(scene.heard) == 120


@pytest.mark.parametrize(
    ("happen", "status"),
    [
        (lambda scene: scene.keyring._take([]), 401),
        (lambda scene: scene.core.fleet.quarantine("a-aaaaaaaa", "it is silent"), 503),
        (lambda scene: setattr(scene.core, "leaving", True), 503),
        (lambda scene: setattr(scene.core.admission, "bounds", replace(scene.core.admission.bounds, streams=0)), 503),
    ],
    ids=["key withdrawn", "worker out of routing", "gateway stops", "no room"],
)
async def test_what_was_let_in_before_and_is_not_now_reaches_no_engine(scene, happen, status):
    await scene.warm()
    happen(scene)
    assert (await scene.ask(post()))[0] == status
    assert scene.counts == (1, 0)


async def test_nor_does_it_once_its_key_has_expired(scene, monkeypatch):
    scene.keyring._take([replace(KEY, expires_at=(end := time.time() + 600))])
    await scene.warm()
    monkeypatch.setattr(time, "time", lambda: end + 1)
    assert (await scene.ask(post()))[0] == 401
    assert scene.counts == (1, 0)


async def test_a_key_with_a_limit_pays_first(scene):
    scene.keyring._take([replace(KEY, limits=KeyLimits(requests_per_minute=2))])
    assert [(await scene.ask(post()))[0] for _ in range(3)] == [200, 200, 429]
    assert scene.counts == (0, 0)


async def test_a_head_whose_key_came_in_an_earlier_piece_is_no_precedent_for_one_without(scene):
    connection = await asyncio.open_connection(*scene.at)
    connection[1].write(f"POST /generate HTTP/1.1\r\n{SHOWN}x-pad: ".encode())
    await asyncio.sleep(0.1)
    assert (await scene.ask(post(headers=""), connection))[0] == 200
    assert (await scene.ask(post(headers=""), connection))[0] == 401
    assert scene.counts == (0, 0)
    connection[1].close()


async def test_what_the_usual_way_refuses_after_all_is_recalled_and_not_sent_again(scene):
    await scene.warm()
    for _ in range(2):
        assert (await scene.ask(post('{"input_ids": "no", "input_ids": [3]}')))[0] == 400
    await until(lambda: scene.aborted, 20, "the engine is told")
    assert scene.counts == (1, 1) and not scene.core.streams


async def test_a_wrong_one_is_recalled_and_the_request_served_under_another_id(scene, monkeypatch):
    await scene.warm()
    monkeypatch.setattr(module.Precedent, "covers", lambda *_: ([9], 128))
    _, answer = await scene.ask(post())
    await until(lambda: scene.aborted, 20, "the engine is told")
    assert answer["output_ids"] == [1, 2] and not scene.aborted[0].startswith(answer["meta_info"]["id"])


async def test_a_bug_in_it_costs_no_request(scene, monkeypatch, capsys):
    await scene.warm()
    monkeypatch.setattr(module, "choose", lambda *_, **__: 1 / 0)
    assert (await scene.ask(post()))[0] == 200
    assert "head_start.failed" in capsys.readouterr().out


async def test_only_so_many_kinds_are_remembered(scene, monkeypatch):
    monkeypatch.setattr(module, "KINDS", 4)
    starts = scene.core.head_starts
    for number in range(24):
        await scene.ask(post(f'{{"input_ids": [1], "priority": {number}}}', f"{SHOWN}x-n: {max(8, number)}\r\n"))
        assert len(starts._known) <= 4 and len(starts._heads) <= 5
