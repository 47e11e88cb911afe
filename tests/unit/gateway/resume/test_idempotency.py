"""An idempotency key returns the response of its own request, and never of another."""

import asyncio
from unittest.mock import AsyncMock, MagicMock

import pytest

from infctl.domain.request.events import ErrorType
from infctl.store.keys import Keys
from infctl_daemon.gateway.auth.principal import Principal
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.request.context import BODY, RequestContext
from infctl_daemon.gateway.request.options import RequestOptions
from infctl_daemon.gateway.resume import idempotency
from infctl_daemon.gateway.resume.idempotency import IdempotencyBinding, IdempotencyKeys
from infctl_daemon.gateway.resume.takeover import LookupFailed
from infctl_daemon.gateway.routing.variants import NoWorkerForTakeover
from tests.support.store.memory_store import MemoryStore
from tests.unit.gateway.fake_streams import context


class Gateway:
    """A gateway that shows the requests in `answers`, and refuses the others with what stands there."""

    def __init__(self) -> None:
        self.store = MemoryStore()
        self.answers: dict[str, object] = {}
        self.lease = 0
        self.restart = AsyncMock()

    async def send(self, request_id: str, body: bytes = b"{}", principal: str = "ann", key: str = "k") -> object:
        self.lease = self.lease or (await self.store.grant(60)).id
        self.idempotency = IdempotencyKeys(context(), self.store, self, lambda: self.lease, lambda: 5.0)
        request = MagicMock(path="/v1/completions")
        request.__getitem__.side_effect = {BODY: body}.get
        caller = RequestContext(Principal(principal), RequestOptions(key=key))
        return await self.idempotency.join(request, caller, request_id, self.restart, stream=True)

    async def reconnect(self, request: object, request_id: str, *rest: object) -> object:
        answer = self.answers[request_id]
        if isinstance(answer, Exception):
            raise answer
        return answer


async def test_repeat_gets_the_first_response() -> None:
    gateway = Gateway()
    gateway.answers["r1"] = "one"
    assert isinstance(await gateway.send("r1"), IdempotencyBinding), "it is the first: run it"
    assert await gateway.send("r2") == "one"
    assert isinstance(await gateway.send("r3", principal="bob"), IdempotencyBinding)
    assert isinstance(await gateway.send("r4", key="l"), IdempotencyBinding)


async def test_key_waits_for_a_new_gateways_first_lease() -> None:
    store = MemoryStore()
    leases = iter((0, 0, (await store.grant(60)).id))
    keys = IdempotencyKeys(context(), store, None, leases.__next__, lambda: 5.0)
    request = MagicMock(path="/v1/completions")
    request.__getitem__.side_effect = {BODY: b"{}"}.get
    caller = RequestContext(Principal("ann"), RequestOptions(key="k"))
    assert isinstance(await keys.join(request, caller, "r1", AsyncMock(), stream=True), IdempotencyBinding)


async def test_key_with_another_body_conflicts() -> None:
    gateway = Gateway()
    await gateway.send("r1")
    with pytest.raises(ClientError) as raised:
        await gateway.send("r2", body=b'{"n":2}')
    assert raised.value.status == 409 and raised.value.code == "idempotency_key_reused"


async def test_key_is_rebound_after_a_failure() -> None:
    gateway = Gateway()
    await gateway.send("r1")
    gateway.answers["r1"] = ClientError(ErrorType.NOT_RECOVERABLE, "gone")
    assert isinstance(await gateway.send("r2"), IdempotencyBinding)
    gateway.restart.assert_awaited_once_with("r1")
    gateway.answers["r2"] = "two"
    assert await gateway.send("r3") == "two"


@pytest.mark.parametrize(
    "error",
    [
        LookupFailed("etcd is unavailable"),
        NoWorkerForTakeover("tiny"),
        ClientError(ErrorType.UNAVAILABLE, "gateway is shutting down", code="moved"),
    ],
)
async def test_unreachable_request_keeps_its_key(error):
    gateway = Gateway()
    await gateway.send("r1")
    gateway.answers["r1"] = error
    with pytest.raises(ClientError) as raised:
        await gateway.send("r2")
    assert raised.value.status == 503
    gateway.answers["r1"] = "one"
    assert await gateway.send("r3") == "one"


async def test_queued_request_is_not_run_twice(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(idempotency, "START_TIMEOUT", 0.1)
    gateway = Gateway()
    await gateway.send("r1")
    gateway.answers["r1"] = ClientError(ErrorType.INVALID_REQUEST, "no such stream", status=404)
    await asyncio.sleep(0.15)
    with pytest.raises(ClientError) as raised:
        await gateway.send("r2")
    assert raised.value.error is ErrorType.UNAVAILABLE


async def test_repeat_waits_for_the_first_record() -> None:
    gateway = Gateway()
    await gateway.send("r1")
    gateway.answers["r1"] = ClientError(ErrorType.INVALID_REQUEST, "no such stream", status=404)
    second = asyncio.create_task(gateway.send("r2"))
    await asyncio.sleep(0.1)
    gateway.answers["r1"] = "one"
    await asyncio.sleep(0.1)
    assert not second.done(), "nobody looks as long as nothing changes"
    await gateway.store.put(Keys().stream("r1"), b"its record")
    assert await asyncio.wait_for(second, 20) == "one"


async def test_repeat_reports_a_late_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idempotency, "START_TIMEOUT", 0.5)
    gateway = Gateway()
    await gateway.send("r1")

    async def fail(*args: object) -> object:
        await asyncio.sleep(0.6)
        raise ClientError(ErrorType.DEADLINE, "its time is over")

    gateway.reconnect = fail  # type: ignore[method-assign]
    with pytest.raises(ClientError, match="its time is over") as raised:
        await gateway.send("r2")
    assert raised.value.error is ErrorType.UNAVAILABLE, "the next one with this key runs"
    gateway.restart.assert_not_called()  # nothing replaced the first request, so its tool calls stay valid


async def test_store_outage_is_retryable() -> None:
    gateway = Gateway()
    await gateway.send("r0", key="other")
    gateway.store.unavailable = True
    with pytest.raises(ClientError) as raised:
        await gateway.send("r1")
    assert raised.value.status == 503 and raised.value.error is ErrorType.UNAVAILABLE


async def test_outage_between_restart_and_binding_is_retryable():
    gateway = Gateway()
    await gateway.send("r1")
    gateway.answers["r1"] = ClientError(ErrorType.NOT_RECOVERABLE, "gone")

    def lose_store(request_id):
        gateway.store.unavailable = True

    gateway.restart.side_effect = lose_store
    with pytest.raises(ClientError) as raised:
        await gateway.send("r2")
    assert raised.value.error is ErrorType.UNAVAILABLE

    gateway.restart.side_effect = None
    gateway.store.unavailable = False
    assert isinstance(await gateway.send("r3"), IdempotencyBinding)


async def test_unadmitted_request_releases_its_key() -> None:
    gateway = Gateway()
    binding = await gateway.send("r1")
    assert isinstance(binding, IdempotencyBinding)
    gateway.idempotency.release(binding)
    await asyncio.sleep(0.01)
    assert isinstance(await gateway.send("r2", body=b"another"), IdempotencyBinding)
    gateway.idempotency.release(binding)
    await asyncio.sleep(0.01)
    gateway.answers["r2"] = "two"
    assert await gateway.send("r3", body=b"another") == "two", "an old word takes nothing from a later one"


async def test_release_outlasts_a_short_outage(monkeypatch):
    monkeypatch.setattr(idempotency, "RELEASE_PAUSES", (0, 0.05))
    gateway = Gateway()
    gateway.answers["r1"] = ClientError(ErrorType.INVALID_REQUEST, "no such stream", status=404)
    binding = await gateway.send("r1")
    gateway.store.unavailable = True
    gateway.idempotency.release(binding)
    await asyncio.sleep(0.01)
    gateway.store.unavailable = False
    assert isinstance(await gateway.send("r2"), IdempotencyBinding)
