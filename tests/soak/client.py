"""The soak's clients. They never retry a request, and judge each answer against the one from before the faults."""

from __future__ import annotations

import asyncio
import json
import random
import uuid
from dataclasses import asdict
from typing import Any

import aiohttp

from infctl.sdk.events import Reader
from tests.soak.answers import Answer, find_difference, read_answer, select_event, walk
from tests.soak.cluster import WAIT_SECONDS, SoakCluster
from tests.soak.report import Report
from tests.soak.schedule import LONGEST_SECONDS
from tests.soak.verdict import AFTERMATH_SECONDS, DISCONNECTED, EVENTS_GONE, Exchange, is_error_allowed
from tests.soak.workload import CHAT, COMPLETIONS, GENERATE, MESSAGES, RESPONSES, Case, Mode

TOOL_LEDGER = "tool-ledger"
COLD_SHARE = 0.1  # of requests, which miss the prefix cache
_LAST_EVENTS = ("message_stop", "response.completed", "response.incomplete")

References = dict[tuple[str, bool], Answer]  # by case, and whether it is streamed


def _set_error(exchange: Exchange, body: dict[str, Any]) -> None:
    error = body.get("error") or body
    exchange.error = error["code"]
    exchange.message = error["message"]


class Client:
    """Sends one request at a time. The first answer to each case becomes its reference."""

    def __init__(self, cluster: SoakCluster, report: Report, references: References, seed: str) -> None:
        self._cluster = cluster
        self._report = report
        self._references = references
        self._rng = random.Random(seed)
        self._event_id = ""
        self._events_until_id = 0

    async def run(self, cases: list[Case], pause_seconds: float, stop: asyncio.Event) -> None:
        while not stop.is_set():
            case = self._rng.choice(cases)
            await self.run_case(case, self._rng.choice(case.modes))
            await asyncio.sleep(self._rng.uniform(0, 2 * pause_seconds))

    async def run_case(self, case: Case, mode: Mode, earlier: Exchange | None = None) -> None:
        body = self._make_body(case, mode, earlier)
        headers = {"x-infctl-priority": self._rng.choice(("interactive", "standard", "batch"))}
        exchange = Exchange(self._report.now(), earlier=earlier)
        if not case.can_continue and mode.is_streamed:
            exchange.contract = "none"  # a stream that waits for a launch gets no header
        if mode is Mode.RESUME:
            journal = "sync" if case.path == RESPONSES else self._rng.choice(("interval", "interval", "sync"))
            headers |= {"x-infctl-resume": "on", "x-infctl-journal": journal}
            exchange.is_resumable = True
            exchange.needs_store = journal == "sync"
        elif mode is Mode.IDEMPOTENT:
            headers["idempotency-key"] = uuid.uuid4().hex
            exchange.needs_store = True
        await self._send(exchange, "POST" if body else "GET", case.path, body, headers, mode)
        if mode is Mode.RESUME and exchange.request_id and exchange.error in ("", DISCONNECTED):
            await self._resume(exchange, case)
        if exchange.message.endswith(EVENTS_GONE):
            await self._check_stored_response(exchange, case)
        if not self._judge_answer(exchange, case, mode):
            return
        if mode is Mode.IDEMPOTENT:
            repeat = Exchange(self._report.now(), needs_store=True, earlier=exchange)
            await self._send(repeat, "POST", case.path, body, headers)
            if not self._judge_answer(repeat, case, mode):
                return
            if repeat.request_id != exchange.request_id:
                exchange = repeat  # it ran again, which supersedes the first answer's tool calls
        if case.next_turn:
            await self.run_case(case.next_turn, mode, exchange)
        if body and "tools" in body and exchange.is_complete:
            await self._run_tool(exchange)

    def _make_body(self, case: Case, mode: Mode, earlier: Exchange | None) -> dict[str, Any] | None:
        if case.body is None:
            return None
        body = dict(case.body)
        if mode.is_streamed:
            body["stream"] = True
        if mode.is_streamed and case.path in (CHAT, COMPLETIONS):
            body["stream_options"] = {"include_usage": True}
        if case.path in (CHAT, COMPLETIONS, MESSAGES, GENERATE) and self._rng.random() < COLD_SHARE:
            body["cache_salt"] = uuid.uuid4().hex
        if earlier:
            body["previous_response_id"] = earlier.bodies[0].get("response", earlier.bodies[0])["id"]
        self._event_id = ""
        self._events_until_id = 0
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
        try:
            async with self._cluster.http.request(method, url + path, json=body, headers=headers) as response:
                exchange.request_id = exchange.request_id or response.headers.get("x-infctl-request-id", "")
                exchange.contract = response.headers.get("x-infctl-recovery", exchange.contract)
                if not response.ok:
                    _set_error(exchange, await response.json())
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
                    elif interrupt_after == 0:
                        return
        raise ConnectionError("the stream has no last event")

    async def _cancel(self, stream: Exchange) -> None:
        exchange = Exchange(self._report.now(), earlier=stream)
        await self._send(exchange, "DELETE", f"/v1/streams/{stream.request_id}")
        self._judge(exchange, "delete")

    async def _resume(self, exchange: Exchange, case: Case) -> None:
        """Reconnect until the stream ends. A takeover may have to wait for etcd, or for its owner's lease."""
        left_at = self._report.now()
        while not exchange.is_complete and self._report.now() < exchange.start + WAIT_SECONDS:
            path = f"/v1/streams/{exchange.request_id}"
            if case.path == RESPONSES and exchange.bodies:
                cursor = exchange.bodies[-1]["sequence_number"]
                path = f"{RESPONSES}/{exchange.bodies[0]['response']['id']}?stream=true&starting_after={cursor}"
            else:
                del exchange.bodies[self._events_until_id :]  # events without an id are sent again
            headers = {"last-event-id": self._event_id} if self._event_id else {}
            accepted_at = await self._send(exchange, "GET", path, None, headers)
            exchange.longest_absence = max(exchange.longest_absence, (accepted_at or self._report.now()) - left_at)
            if accepted_at:
                left_at = self._report.now()
            must_wait = not accepted_at and exchange.error in ("unavailable", "conflict")
            if exchange.error != DISCONNECTED and not must_wait:
                return
            await asyncio.sleep(0.5)

    async def _check_stored_response(self, stream: Exchange, case: Case) -> None:
        """Follow the error's advice. The response must equal the last event of an uninterrupted stream."""
        exchange = Exchange(self._report.now(), earlier=stream)
        await self._send(exchange, "GET", f"{RESPONSES}/{stream.bodies[0]['response']['id']}")
        difference = ""
        if exchange.is_complete:
            (response,) = exchange.bodies
            event_type = f"response.{response['status']}"
            answer = read_answer([{"type": event_type, "response": response}])
            reference = select_event(self._references[case.name, True], event_type)
            difference = find_difference(answer, reference, is_complete=True)
        self._judge(exchange, "stored-response", difference)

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
            exchange = Exchange(self._report.now(), needs_store=True)
            await self._send(exchange, "POST", step_path, body)
            is_wrong = exchange.is_complete and not expected.items() <= exchange.bodies[0].items()
            if not self._judge(exchange, TOOL_LEDGER, f"it lacks {expected}" if is_wrong else ""):
                return

    def _judge_answer(self, exchange: Exchange, case: Case, mode: Mode) -> bool:
        answer = read_answer(exchange.bodies)
        reference = self._references.setdefault((case.name, mode.is_streamed), answer)
        difference = find_difference(answer, reference, is_complete=exchange.is_complete)
        numbers = [body["sequence_number"] for body in exchange.bodies if "sequence_number" in body]
        if numbers != list(range(len(numbers))):
            difference = "its sequence numbers have a gap or a repeat"
        if len({body["id"] for body in exchange.bodies if "id" in body}) > 1:
            difference = "its id changes"
        has_weak_contract = exchange.contract.startswith("none") or exchange.error == "journal_impossible"
        if case.can_continue and has_weak_contract:
            duration = self._report.now() - exchange.start
            if not self._cluster.had_unchecked_launch(duration + LONGEST_SECONDS + AFTERMATH_SECONDS):
                difference = "its contract is too weak"
        if mode is Mode.IDEMPOTENT and self._has_run_twice(exchange):
            difference = "it ran again despite its idempotency key"
        is_success = self._judge(exchange, case.name, difference)
        is_cancel_too_late = mode is Mode.CANCEL and exchange.is_complete
        if is_success and not is_cancel_too_late:
            self._report.successes[mode.value] += 1
        return is_success

    def _has_run_twice(self, repeat: Exchange) -> bool:
        first = repeat.earlier
        if first is None or not repeat.is_complete or repeat.request_id == first.request_id:
            return False
        # The first response may have been lost with its gateway.
        return all(injection.target not in first.gateways for injection in self._report.find_injections(first.start))

    def _judge(self, exchange: Exchange, name: str, difference: str = "") -> bool:
        """Count the outcome, and return whether it is a success."""
        report = self._report
        outcome = "wrong" if difference else exchange.error or "ok"
        report.outcomes[outcome] += 1
        if outcome == "ok":
            report.successes[name] += 1
            return True
        injections = report.find_injections((exchange.earlier or exchange).start - AFTERMATH_SECONDS)
        faults = ", ".join(f"{injection.kind} {injection.target}" for injection in injections)
        message = (
            f"{name} {exchange.request_id}, sent at {exchange.start:.1f} to {exchange.gateways[0]}: "
            f"{outcome}: {difference or exchange.message} (during {faults or 'no fault'})"
        )
        if not difference and is_error_allowed(exchange, injections):
            report.log(f"allowed: {message}")
        else:
            file = report.folder / f"problem-{len(report.problems)}.json"
            file.write_text(json.dumps(asdict(exchange)))
            report.add_problem(f"{message}; see {file.name}")
        return False
