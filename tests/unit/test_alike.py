"""A precedent is seen by the clock alone: an engine hears once of what is let in, and keeps nothing of the rest."""

import asyncio
import hashlib
import json
import time
from dataclasses import replace

import pytest
from aiohttp import web

from infctl.domain.api_key import KeyLimits
from infctl_daemon.gateway import head_start, precedents, serve
from tests.support.alike import KEY, SHOWN, post, scene_in
from tests.support.witness import until
from tests.unit.test_detok import TOKENIZER


@pytest.fixture
async def scene(tmp_path):
    async with scene_in(tmp_path) as scene:
        yield scene


@pytest.mark.parametrize("kept", [False, True], ids=["new connections", "one connection"])
@pytest.mark.parametrize("text", [False, True], ids=["ids", "text"])
async def test_from_the_third_on_requests_of_a_kind_are_not_examined_and_each_gets_its_own_answer(scene, kept, text):
    connection = await scene.connect() if kept else None
    for limit, prompt in enumerate(["one", "and two", "three", "4", "five"], 9):
        ids = TOKENIZER.encode(prompt).ids
        body = ({"text": prompt} if text else {"input_ids": ids}) | {"sampling_params": {"max_new_tokens": limit}}
        _, answer = await scene.ask(post(json.dumps(body), f"{SHOWN}X-Request-Id: {limit}\r\n"), connection)
        assert answer["output_ids"] == ids
        assert scene.heard[-1]["rid"].startswith(answer["meta_info"]["id"])
        assert scene.heard[-1]["sampling_params"]["max_new_tokens"] == limit
    assert (scene.gate.examined, scene.head_starts, len(scene.heard)) == (2, (3, 0), 5)


async def test_of_many_at_once_nobody_gets_the_answer_of_another(scene):
    async def client(number):
        connection = await scene.connect()
        for turn in range(20):
            _, answer = await scene.ask(post(json.dumps({"input_ids": [number, turn]})), connection)
            assert answer["output_ids"] == [number, turn]

    await asyncio.gather(*map(client, range(6)))
    assert scene.head_starts[0] and len({body["rid"] for body in scene.heard}) == len(scene.heard) == 120


@pytest.mark.parametrize(
    ("happen", "status"),
    [
        (lambda scene: scene.gate.keyring._take([]), 401),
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
    assert scene.head_starts == (1, 0) and len(scene.heard) == 3


async def test_nor_does_it_once_its_key_has_expired(scene, monkeypatch):
    scene.gate.keyring._take([replace(KEY, expires_at=(end := time.time() + 600))])
    await scene.warm()
    monkeypatch.setattr(time, "time", lambda: end + 1)
    assert (await scene.ask(post()))[0] == 401


async def test_what_is_learned_under_new_keys_brings_back_no_precedent_of_the_old_ones(scene):
    await scene.warm()
    scene.gate.keyring._take([replace(KEY, name="bob", digest=hashlib.sha256(b"b").digest())])
    for _ in range(3):
        assert (await scene.ask(post(headers="authorization: Bearer b\r\n")))[0] == 200
    assert (await scene.ask(post()))[0] == 401


async def test_a_request_whose_key_is_withdrawn_while_its_body_comes_is_no_precedent(scene):
    assert (await scene.ask(post()))[0] == 200
    connection = await scene.connect()
    connection[1].write(post()[:-3])
    await until(lambda: scene.gate.examined == 2, 20, "it is let in")
    scene.gate.keyring._take([])
    assert (await scene.ask(post()[-3:], connection))[0] == 200
    assert (await scene.ask(post()))[0] == 401


async def test_more_headers_than_the_parser_takes_are_refused_as_ever(scene):
    await scene.warm()
    assert (await scene.ask(post(headers=SHOWN + "x-real-ip: 1\r\n" * 200)))[0] == 400


async def test_a_key_with_a_limit_pays_each_time(scene):
    scene.gate.keyring._take([replace(KEY, limits=KeyLimits(requests_per_minute=3))])
    assert [(await scene.ask(post()))[0] for _ in range(4)] == [200, 200, 200, 429]


async def test_who_was_let_in_by_a_certificate_is_no_precedent_for_who_has_none(scene, monkeypatch):
    with monkeypatch.context() as shown:
        shown.setattr(web.Request, "get_extra_info", lambda request, name: {"subject": [[("commonName", "amy")]]})
        shown.setattr(scene.gate, "tls", object())
        for _ in range(2):
            assert (await scene.ask(post(headers="")))[0] == 200
    assert (await scene.ask(post(headers="")))[0] == 401


async def test_a_head_whose_key_came_in_an_earlier_piece_is_no_precedent_for_one_without(scene):
    connection = await scene.connect()
    for _ in range(3):
        connection[1].write(f"POST /generate HTTP/1.1\r\n{SHOWN}x-pad: ".encode())
        await asyncio.sleep(0.05)
        assert (await scene.ask(post(headers="").replace(b"HTTP/1.1", b"x"), connection))[0] == 200
    assert (await scene.ask(post(headers="")))[0] == 401


@pytest.mark.parametrize("ids", ["[]", "[1, 300]", "[1, -1]", "[true]", '"no"', str([1] * 5000)])
async def test_a_prompt_that_does_not_fit_is_refused_as_ever(scene, ids):
    await scene.warm()
    assert (await scene.ask(post(f'{{"input_ids": {ids}}}')))[0] == 400
    assert len(scene.heard) == 3


async def test_a_head_start_that_no_stream_takes_is_recalled(scene, monkeypatch):
    await scene.warm()
    monkeypatch.setattr(serve, "detokenizer_of", lambda *_: 1 / 0)
    status, answer = await scene.ask(post())
    assert (status, answer["error"]["type"]) == (500, "internal")
    await until(lambda: scene.aborted, 20, "the engine is told")
    assert scene.head_starts == (1, 1) and not scene.core.streams


async def test_a_bug_in_it_costs_no_request(scene, monkeypatch, capsys):
    await scene.warm()
    monkeypatch.setattr(head_start, "choose", lambda *_, **__: 1 / 0)
    assert (await scene.ask(post()))[0] == 200
    assert "precedent.failed" in capsys.readouterr().out


async def test_only_so_many_kinds_are_remembered_and_no_prompt(scene, monkeypatch):
    monkeypatch.setattr(precedents, "KINDS", 4)
    known = scene.core.precedents
    for number in range(48):
        await scene.ask(post(f'{{"text": "secret", "priority": {number}}}', f"{SHOWN}x-n: {max(4, number // 2)}\r\n"))
        assert max(map(len, (known._known, known._heads, known._seen))) <= 4
    assert known._known
    assert "secret" not in repr([(kind, one._job, one._order.bundle) for kind, one in known._known.items()])


async def test_heads_that_never_come_again_push_out_no_precedent(scene, monkeypatch):
    monkeypatch.setattr(precedents, "KINDS", 4)
    await scene.warm()
    for number in range(10):
        await scene.ask(post(headers=f"{SHOWN}x-n: {number}\r\n"))
    await scene.ask(post())
    assert scene.gate.examined == 12
