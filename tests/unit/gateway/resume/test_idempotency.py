"""An idempotency key returns the response of its own request, and never of another."""

import asyncio
from unittest.mock import AsyncMock, MagicMock

import pytest

from infctl.adapters.memory_store import MemoryStore
from infctl.domain.request.events import ErrorType
from infctl.store.keys import Keys
from infctl_daemon.gateway.auth.principal import Principal
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.request.context import BODY, RequestContext
from infctl_daemon.gateway.request.options import RequestOptions
from infctl_daemon.gateway.resume import idempotency as joining
from infctl_daemon.gateway.resume.idempotency import IdempotencyBinding, IdempotencyKeys
from tests.unit.gateway.delivery.test_readers import context


class Scene:
    """A gateway that shows the requests in `answers`, and refuses the others with what stands there."""

    def __init__(self) -> None:
        self.store = MemoryStore()
        self.answers: dict[str, object] = {}
        self.lease = 0

    async def ask(self, named: str, body: bytes = b"{}", who: str = "ann", key: str = "k") -> object:
        self.lease = self.lease or (await self.store.grant(60)).id
        self.joining = IdempotencyKeys(context(), self.store, self, lambda: self.lease, lambda: 5.0)
        request = MagicMock(path="/v1/completions")
        request.__getitem__.side_effect = {BODY: body}.get
        caller = RequestContext(Principal(who), RequestOptions(key=key))
        return await self.joining.join(request, caller, named, AsyncMock(), stream=True)  # type: ignore[arg-type]

    async def reconnect(self, request: object, named: str, *rest: object) -> object:
        answer = self.answers[named]
        if isinstance(answer, Exception):
            raise answer
        return answer


async def test_the_second_request_is_shown_the_firsts_answer() -> None:
    scene = Scene()
    scene.answers["r1"] = "one"
    assert isinstance(await scene.ask("r1"), IdempotencyBinding), "it is the first: run it"
    assert await scene.ask("r2") == "one"
    assert isinstance(await scene.ask("r3", who="bob"), IdempotencyBinding)
    assert isinstance(await scene.ask("r4", key="l"), IdempotencyBinding)


async def test_a_key_that_came_with_another_body_is_a_conflict() -> None:
    scene = Scene()
    await scene.ask("r1")
    with pytest.raises(ClientError) as told:
        await scene.ask("r2", body=b'{"n":2}')
    assert told.value.status == 409 and told.value.code == "idempotency_key_reused"


async def test_where_the_first_gave_no_answer_the_next_one_runs_and_stands_for_the_key() -> None:
    scene = Scene()
    await scene.ask("r1")
    scene.answers["r1"] = ClientError(ErrorType.NOT_RECOVERABLE, "gone")
    assert isinstance(await scene.ask("r2"), IdempotencyBinding)
    scene.answers["r2"] = "two"
    assert await scene.ask("r3") == "two"


async def test_a_first_request_that_still_waits_for_room_is_not_run_a_second_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(joining, "FRESH", 0.1)
    scene = Scene()
    await scene.ask("r1")
    scene.answers["r1"] = ClientError(ErrorType.INVALID_REQUEST, "no such stream", status=404)
    await asyncio.sleep(0.15)
    with pytest.raises(ClientError) as told:
        await scene.ask("r2")
    assert told.value.error is ErrorType.UNAVAILABLE


async def test_the_second_request_is_shown_the_firsts_answer_once_there_is_one() -> None:
    scene = Scene()
    await scene.ask("r1")
    scene.answers["r1"] = ClientError(ErrorType.INVALID_REQUEST, "no such stream", status=404)
    second = asyncio.create_task(scene.ask("r2"))
    await asyncio.sleep(0.1)
    scene.answers["r1"] = "one"
    await asyncio.sleep(0.1)
    assert not second.done(), "nobody looks as long as nothing changes"
    await scene.store.put(Keys().stream("r1"), b"its record")
    assert await asyncio.wait_for(second, 20) == "one"


async def test_who_waited_for_an_answer_that_failed_late_is_told_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(joining, "FRESH", 0.5)
    scene = Scene()
    await scene.ask("r1")

    async def fail(*asked: object) -> object:
        await asyncio.sleep(0.6)
        raise ClientError(ErrorType.DEADLINE, "its time is over")

    scene.reconnect = fail  # type: ignore[method-assign]
    with pytest.raises(ClientError, match="its time is over") as told:
        await scene.ask("r2")
    assert told.value.error is ErrorType.UNAVAILABLE, "the next one with this key runs"


async def test_only_while_the_store_is_away_such_a_request_is_told_to_come_again() -> None:
    scene = Scene()
    await scene.ask("r0", key="other")
    scene.store.unavailable = True
    with pytest.raises(ClientError) as told:
        await scene.ask("r1")
    assert told.value.status == 503 and told.value.error is ErrorType.UNAVAILABLE


async def test_a_request_that_was_not_let_in_leaves_its_key_free() -> None:
    scene = Scene()
    bound = await scene.ask("r1")
    assert isinstance(bound, IdempotencyBinding)
    scene.joining.release(bound)
    await asyncio.sleep(0.01)
    assert isinstance(await scene.ask("r2", body=b"another"), IdempotencyBinding)
    scene.joining.release(bound)
    await asyncio.sleep(0.01)
    scene.answers["r2"] = "two"
    assert await scene.ask("r3", body=b"another") == "two", "an old word takes nothing from a later one"
