"""The soak's clients. They compare each answer with the one from before the faults, and note its errors and pauses."""

import asyncio
import contextlib
import random
import uuid
from dataclasses import dataclass, field
from typing import Any

import aiohttp

from infctl.sdk.events import Reader
from tests.soak.answers import Answer, find_difference, read_answer, select_event, walk
from tests.soak.cluster import API_KEYS, SoakCluster
from tests.soak.judge import Judge
from tests.soak.report import Report
from tests.soak.settings import WAIT_SECONDS
from tests.soak.timeline import Action, Exchange, Span
from tests.soak.verdict import DISCONNECTED, EVENTS_GONE, RAN_TWICE
from tests.soak.workload import CHAT, COMPLETIONS, GENERATE, MESSAGES, RESPONSES, Case, Mode

MAX_RETRY_SECONDS = 8.0  # as in OpenAI's client
MIN_PAUSE_SECONDS = 1.0  # shorter ones are not worth a record
_RETRYABLE = (DISCONNECTED, "unavailable", "overloaded", "not_recoverable")
COLD_SHARE = 0.1  # of requests, which miss the prefix cache
_LAST_EVENTS = ("message_stop", "response.completed", "response.incomplete")


@dataclass(frozen=True)
class ClientContext:
    """`token_seconds` is the longest that a token may take in an answer that is not streamed."""

    cluster: SoakCluster
    report: Report
    judge: Judge
    token_seconds: float
    references: dict[tuple[str, bool], Answer] = field(default_factory=dict)  # by case, and whether it is streamed


def _is_keep_alive(body: dict[str, Any], earlier: list[dict[str, Any]]) -> bool:
    if body.get("type") == "response.in_progress":
        return bool(earlier) and body["sequence_number"] == earlier[-1].get("sequence_number")
    (choice, *_) = body.get("choices") or [None]
    if choice is None or choice["finish_reason"]:
        is_empty_delta = body.get("type") == "content_block_delta" and "" in body["delta"].values()
        return is_empty_delta or body.get("type") == "ping"
    return not (choice.get("text") or any(choice.get("delta", {}).values()) or choice.get("hidden_states"))


def _set_error(exchange: Exchange, body: dict[str, Any]) -> None:
    error = body.get("error") or body
    exchange.error = error["code"]
    exchange.message = error["message"]
    if exchange.message.endswith("retrieve it without stream"):
        exchange.error = EVENTS_GONE


class Client:
    """Sends one request at a time. The first answer to each case becomes its reference."""

    def __init__(self, context: ClientContext, number: int, *, retries: bool = False) -> None:
        self._context = context
        self._cluster = context.cluster
        self._report = context.report
        self._references = context.references
        self._retries = retries
        self._rng = random.Random(f"{context.cluster.settings.seed}/{number}")
        self._authorization = {"authorization": f"Bearer {API_KEYS[number % len(API_KEYS)]}"}
        self._stop = asyncio.Event()
        self._event_id = ""
        self._events_until_id = 0

    async def run(self, cases: list[Case], pause_seconds: float, stop: asyncio.Event) -> None:
        self._stop = stop
        while not stop.is_set():
            case = self._rng.choice(cases)
            await self.run_case(case, self._rng.choice(case.modes))
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), self._rng.uniform(0, 2 * pause_seconds))

    async def run_case(self, case: Case, mode: Mode, earlier: Exchange | None = None) -> Exchange:
        body = self._make_body(case, mode, earlier)
        headers = {"x-infctl-priority": self._rng.choice(("interactive", "standard", "batch"))}
        if mode is Mode.RESUME:
            journal = "sync" if case.path == RESPONSES else self._rng.choice(("interval", "interval", "sync"))
            headers |= {"x-infctl-resume": "on", "x-infctl-journal": journal}
        elif mode is Mode.IDEMPOTENT:
            headers["idempotency-key"] = uuid.uuid4().hex
        exchange = await self._request(case, mode, body, headers, earlier)
        delay = 1.0
        while self._retries and exchange.error in _RETRYABLE and not self._stop.is_set():
            await asyncio.sleep(min(max(delay, exchange.retry_after), MAX_RETRY_SECONDS))
            delay *= 2
            exchange = await self._request(case, mode, body, headers, earlier)
            self._report.successes["retry"] += not exchange.error
        if mode is Mode.IDEMPOTENT and not exchange.error:
            exchange = await self._request(case, mode, body, headers, exchange)
        if exchange.error:
            return exchange
        if case.next_turn:
            await self.run_case(case.next_turn, mode, exchange)
        if body and "tools" in body and exchange.is_complete:
            await self._run_tool(exchange)
        return exchange

    async def _request(
        self, case: Case, mode: Mode, body: dict[str, Any] | None, headers: dict[str, str], earlier: Exchange | None
    ) -> Exchange:
        """Send the request once, and follow it to its end."""
        exchange = Exchange(
            self._report.now(),
            name=case.name,
            pool=case.pool,
            journal=headers.get("x-infctl-journal", ""),
            can_continue=case.can_continue,
            earlier=earlier,
        )
        if case.is_poison:
            exchange.action = Action.POISON
        elif mode is Mode.IDEMPOTENT:
            exchange.action = Action.IDEMPOTENT
        elif earlier:
            exchange.action = Action.READ_RESPONSE
        if not mode.is_streamed:
            exchange.generation_seconds = case.max_tokens * self._context.token_seconds
        self._event_id = ""
        self._events_until_id = 0
        await self._send(exchange, "POST" if body else "GET", case.path, body, headers, mode)
        if mode is Mode.RESUME and exchange.request_id and exchange.error in ("", DISCONNECTED):
            await self._resume(exchange, case)
        self._check_answer(exchange, case, mode)
        if exchange.error == EVENTS_GONE:
            await self._check_stored_response(exchange, case)
        return exchange

    def _begin(self, action: Action, earlier: Exchange | None = None) -> Exchange:
        return Exchange(self._report.now(), name=action.value, action=action, earlier=earlier)

    def _note_event(self, exchange: Exchange) -> None:
        now = self._report.now()
        since = max(exchange.start, exchange.last_event_at)
        if now - since > MIN_PAUSE_SECONDS:
            exchange.pauses.append(Span(since, now))
        exchange.first_event_at = min(exchange.first_event_at, now)
        exchange.last_event_at = now

    def _make_body(self, case: Case, mode: Mode, earlier: Exchange | None) -> dict[str, Any] | None:
        if case.body is None:
            return None
        body = dict(case.body)
        if mode.is_streamed:
            body["stream"] = True
        if mode.is_streamed and case.path in (CHAT, COMPLETIONS):
            body["stream_options"] = {"include_usage": True}
        if (
            case.path in (CHAT, COMPLETIONS, MESSAGES, GENERATE)
            and not case.is_poison
            and self._rng.random() < COLD_SHARE
        ):
            body["cache_salt"] = uuid.uuid4().hex
        if earlier:
            body["previous_response_id"] = earlier.bodies[0].get("response", earlier.bodies[0])["id"]
        return body

    async def _send(
        self,
        exchange: Exchange,
        method: str,
        path: str,
        body: dict[str, Any] | None = None,
        headers: dict[str, str] | None = None,
        mode: Mode = Mode.STREAM,
    ) -> float | None:
        """Use one connection, to any gateway. Return when the gateway accepted the request, if it did."""
        gateway, url = self._rng.choice(sorted(self._cluster.urls.items()))
        exchange.gateways.append(gateway)
        exchange.error = ""
        accepted_at = None
        headers = self._authorization | (headers or {})
        try:
            async with self._cluster.http.request(method, url + path, json=body, headers=headers) as response:
                exchange.request_id = exchange.request_id or response.headers.get("x-infctl-request-id", "")
                exchange.contract = response.headers.get("x-infctl-recovery", exchange.contract)
                if not response.ok:
                    _set_error(exchange, await response.json())
                    exchange.retry_after = float(response.headers.get("retry-after", 0))
                    return None
                accepted_at = self._report.now()
                if response.content_type == "text/event-stream":
                    await self._read_stream(exchange, response, mode)
                else:
                    exchange.bodies.append(await response.json())
                    exchange.is_complete = True
        except TimeoutError:
            _set_error(exchange, {"code": "hung", "message": f"no end within {WAIT_SECONDS:g} s"})
        except (aiohttp.ClientError, ConnectionError) as error:
            _set_error(exchange, {"code": DISCONNECTED, "message": repr(error)})
        return accepted_at

    async def _read_stream(self, exchange: Exchange, response: aiohttp.ClientResponse, mode: Mode) -> None:
        interrupt_after = 0 if mode is Mode.STREAM else self._rng.randint(3, 40)
        reader = Reader()
        async for data in response.content.iter_any():
            for event in reader.feed(data):
                if event.body and not event.mark and _is_keep_alive(event.body, exchange.bodies):
                    continue  # it must not hide a pause
                self._note_event(exchange)
                if event.body is None:
                    exchange.is_complete = True
                    return
                if event.body.get("error") or event.body.get("type") == "error":
                    _set_error(exchange, event.body)
                    if exchange.has_cancelled and exchange.error == "cancelled":
                        exchange.error = ""
                    return
                exchange.bodies.append(event.body)
                self._report.migrated_streams += event.migrated
                if event.mark or event.body.get("type", "").endswith(".delta"):
                    exchange.first_token_at = min(exchange.first_token_at, exchange.last_event_at)
                if event.mark:
                    self._event_id = event.mark
                    self._events_until_id = len(exchange.bodies)
                if event.body.get("type") in _LAST_EVENTS:
                    exchange.is_complete = True
                    return
                if self._event_id or "sequence_number" in event.body:  # not while it waits for a launch
                    interrupt_after -= 1
                    if interrupt_after == 0 and mode is Mode.CANCEL:
                        exchange.has_cancelled = True
                        await self._cancel(exchange)
                        exchange.last_event_at = self._report.now()  # it was not reading
                    elif interrupt_after == 0:
                        return
        raise ConnectionError("the stream has no last event")

    async def _cancel(self, stream: Exchange) -> None:
        exchange = self._begin(Action.CANCEL, stream)
        await self._send(exchange, "DELETE", f"/v1/streams/{stream.request_id}")
        self._finish(exchange)

    async def _resume(self, exchange: Exchange, case: Case) -> None:
        """Reconnect until the stream ends. A takeover may have to wait for etcd, or for its owner's lease."""
        accepted_at: float | None = exchange.start
        while not exchange.is_complete and self._report.now() < exchange.start + WAIT_SECONDS:
            if accepted_at is not None:
                exchange.absences.append(Span(self._report.now()))
            path = f"/v1/streams/{exchange.request_id}"
            if case.path == RESPONSES and exchange.bodies:
                cursor = exchange.bodies[-1]["sequence_number"]
                path = f"{RESPONSES}/{exchange.bodies[0]['response']['id']}?stream=true&starting_after={cursor}"
            else:
                del exchange.bodies[self._events_until_id :]  # events without an id are sent again
            headers = {"last-event-id": self._event_id} if self._event_id else {}
            accepted_at = await self._send(exchange, "GET", path, None, headers)
            exchange.absences[-1].end = accepted_at or self._report.now()
            must_wait = not accepted_at and exchange.error in ("unavailable", "conflict")
            if exchange.error != DISCONNECTED and not must_wait:
                return
            exchange.refusals.append(f"{self._report.now():.1f} {exchange.gateways[-1]}: {exchange.message}")
            await asyncio.sleep(0.5)

    async def _check_stored_response(self, stream: Exchange, case: Case) -> None:
        """Follow the error's advice. The response must equal the last event of an uninterrupted stream."""
        exchange = self._begin(Action.READ_RESPONSE, stream)
        await self._send(exchange, "GET", f"{RESPONSES}/{stream.bodies[0]['response']['id']}")
        difference = ""
        if exchange.is_complete:
            (response,) = exchange.bodies
            event_type = f"response.{response['status']}"
            answer = read_answer([{"type": event_type, "response": response}])
            reference = select_event(self._references[case.name, True], event_type)
            difference = find_difference(answer, reference, is_complete=True)
        self._finish(exchange, difference)

    async def _run_tool(self, answer: Exchange) -> None:
        """Claim the answer's tool call and record a result. A second claim must get that result."""
        ids = (value for path, value in walk(answer.bodies) if path.endswith("id"))
        key = next((value for value in ids if str(value).startswith("call_")), None)
        if key is None:
            return
        path = f"/v1/tool-executions/{key}"
        call = {"name": "read", "arguments": {}, "lease_seconds": int(WAIT_SECONDS)}
        claim = {"claim_id": uuid.uuid4().hex}
        result = {"state": "succeeded", "result": key}
        steps = [
            (path, call | claim, {"action": "run"}),
            (f"{path}/result", claim | result, result),
            (path, call, result),
        ]
        for step_path, body, expected in steps:
            exchange = self._begin(Action.TOOL_LEDGER)
            await self._send(exchange, "POST", step_path, body)
            is_wrong = exchange.is_complete and not expected.items() <= exchange.bodies[0].items()
            if not self._finish(exchange, f"it lacks {expected}" if is_wrong else ""):
                return

    def _check_answer(self, exchange: Exchange, case: Case, mode: Mode) -> None:
        answer = read_answer(exchange.bodies)
        reference = self._references.setdefault((case.name, mode.is_streamed), answer)
        difference = find_difference(answer, reference, is_complete=exchange.is_complete)
        numbers = [body["sequence_number"] for body in exchange.bodies if "sequence_number" in body]
        if numbers != list(range(len(numbers))):
            difference = "its sequence numbers have a gap or a repeat"
        if len({body["id"] for body in exchange.bodies if "id" in body}) > 1:
            difference = "its id changes"
        if case.can_continue and exchange.contract.startswith(("none", "restart-only")):
            difference = f"its contract is only {exchange.contract}"
        first = exchange.earlier
        if mode is Mode.IDEMPOTENT and first and exchange.is_complete and exchange.request_id != first.request_id:
            _set_error(exchange, {"code": RAN_TWICE, "message": f"{first.request_id} had the same idempotency key"})
        is_cancel_too_late = mode is Mode.CANCEL and exchange.is_complete
        if self._finish(exchange, difference) and not is_cancel_too_late:
            self._report.successes[mode.value] += 1

    def _finish(self, exchange: Exchange, difference: str = "") -> bool:
        """Hand the exchange to the judge, and return whether it is a success."""
        self._note_event(exchange)
        exchange.end = self._report.now()
        if difference:
            _set_error(exchange, {"code": "wrong", "message": difference})
        self._report.outcomes[exchange.error or "ok"] += 1
        self._report.successes[exchange.name] += not exchange.error
        self._context.judge.submit(exchange)
        return not exchange.error
