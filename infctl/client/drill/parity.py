"""Runs the parity drill. Its chats and the rules for comparing answers are in `domain.drill.parity`.

Invariants: it sends one request at a time, and writes nothing to the cluster but the intent to migrate its own stream.
Whatever it cannot compare is a skipped check with the reason.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from itertools import pairwise

import httpx

from infctl.client.api.gateway_tls import list_certificates, make_context
from infctl.client.drill.chat_server import ChatServer, Progress, RequestFailed
from infctl.client.drill.doctor_watch import DoctorWatch
from infctl.client.drill.target import DrillTarget
from infctl.client.ops.stream_batch import BatchRequest, carry_out
from infctl.client.state.read import read_prefixes
from infctl.config.host_address import dialable
from infctl.domain.drill.model import Drill
from infctl.domain.drill.outcome import Outcome
from infctl.domain.drill.parity import CHATS, MIGRATION, Answer, Chat, compare, divergence, reason_to_skip
from infctl.domain.drill.verdict import Check, Observations, RequestResult, check_findings, skipped_check
from infctl.domain.errors import Conflict, StoreDenied
from infctl.domain.operations.bulk import Fate
from infctl.domain.operations.intents import IntentKind
from infctl.store.codec import decode
from infctl.store.records.cluster import EndpointRecord, Secret, StreamRecord
from infctl.store.records.gateways import GatewayRecord

CONNECT_SECONDS = 5.0  # all other waits for a server end with the drill's own limit
CHUNKS_BEFORE_MIGRATION = 3  # so that there are tokens to carry over
POLL_SECONDS = 0.02
ONE_TOKEN = {**CHATS[0].body, "max_tokens": 1}
ENGINE_CHECK = "comparison with the engine's own chat route"


@dataclass(frozen=True, slots=True)
class _Servers:
    """Without access to the engine, `reference` is the gateway: it is then compared with its own streams."""

    gateway: ChatServer
    reference: ChatServer
    exact: bool


class ParityRun:
    """One run on one group of a pool. `on_progress` receives progress messages."""

    def __init__(self, drill: Drill, target: DrillTarget, on_progress: Callable[[str], None]) -> None:
        self._drill = drill
        self._target = target
        self._on_progress = on_progress
        self._began = time.monotonic()
        self._checks: list[Check] = []
        self._requests: list[RequestResult] = []

    async def play(self) -> Outcome:
        """Run the drill. Cancellation yields a stopped outcome. Raises Conflict if it cannot run, or StoreError."""
        epoch = time.time()
        stopped = ""
        interrupted = False
        try:
            async with contextlib.AsyncExitStack() as clients, asyncio.timeout(self._drill.limits.seconds):
                doctor = DoctorWatch(self._target)
                await doctor.start()
                await self._check_all(clients)
                self._checks.append(check_findings(await doctor.wait_until_clean()))
        except TimeoutError:
            stopped = f"the drill took more than {self._drill.limits.seconds:g} s"
        except asyncio.CancelledError:
            stopped = "stopped by the operator"
            interrupted = True
        return Outcome(
            drill=self._drill,
            seed=0,
            where=self._target.where,
            began=epoch,
            seconds=self._elapsed(),
            facts=Observations(answers=self._requests, hits=(), stopped=stopped),
            checks=[Check("the drill ran to completion", not stopped, stopped or "yes"), *self._checks],
            interrupted=interrupted,
        )

    def _make_client(self, gateways: Iterable[GatewayRecord] = ()) -> httpx.AsyncClient:
        return httpx.AsyncClient(
            timeout=httpx.Timeout(None, connect=CONNECT_SECONDS),
            limits=httpx.Limits(max_keepalive_connections=0),  # an engine may close an idle one as it is reused
            verify=make_context(self._target.ca, list_certificates(gateways)),
            trust_env=False,
        )

    async def _check_all(self, clients: contextlib.AsyncExitStack) -> None:
        snapshot = await read_prefixes(self._target.store, self._target.keys, ("endpoints", "gateways"))
        ready = [endpoint for _, endpoint in sorted(snapshot.endpoints.items()) if self._can_answer(endpoint)]
        if not ready:
            raise Conflict("no group of the pool is ready", reason="DrillRefused", hint="infctl get groups")
        endpoint = ready[0]
        # two clients, because an engine may have a gateway's address, but never its certificate
        to_gateway = await clients.enter_async_context(self._make_client(snapshot.gateways.values()))
        to_engine = await clients.enter_async_context(self._make_client())
        gateway = await self._reach_gateway(to_gateway, snapshot.gateways.values(), endpoint)
        try:
            reference = await self._reach_engine(to_engine, endpoint)
            self._checks.append(Check(ENGINE_CHECK, True, f"{gateway.name} against {reference.name}"))
        except RequestFailed as error:
            reference = gateway
            self._checks.append(skipped_check(ENGINE_CHECK, f"{error}; the gateway is compared only with itself"))
        servers = _Servers(gateway, reference, exact=self._drill.promise.exact and endpoint.deterministic)
        for chat in (*CHATS, MIGRATION):
            reason = reason_to_skip(
                chat, reasoning_parser=endpoint.reasoning_parser, tool_call_parser=endpoint.tool_call_parser
            )
            if chat is MIGRATION and len(ready) == 1:
                reason = "no other replica is ready"
            if reason:
                self._checks.append(skipped_check(chat.name, reason))
            else:
                self._on_progress(f"comparing: {chat.name}")
                self._checks += await self._check_chat(servers, chat)

    def _can_answer(self, endpoint: EndpointRecord) -> bool:
        is_in_pool = endpoint.model == self._target.model and self._target.pool in ("", endpoint.pool)
        return is_in_pool and endpoint.state == "ready" and endpoint.role in ("unified", "decode")

    async def _reach_gateway(
        self, http: httpx.AsyncClient, records: Iterable[GatewayRecord], endpoint: EndpointRecord
    ) -> ChatServer:
        """Return the first gateway that answers a chat on this group. Raises Conflict."""
        headers = {**self._target.headers, "x-infctl-group": endpoint.group, "x-infctl-stream-ids": "on"}
        failure = RequestFailed("no gateway is running")
        for record in sorted(records, key=lambda record: record.gateway):
            name = f"gateway/{record.gateway}"
            gateway = ChatServer(
                name=name, url=dialable(record.url), http=http, headers=headers, fields={"model": endpoint.model}
            )
            try:
                await gateway.chat(ONE_TOKEN, Progress(), stream=True)
                return gateway
            except RequestFailed as error:
                failure = error
        hint = "set INFCTL_API_KEY to a valid key" if failure.status == 401 else "infctl get gateways"
        raise Conflict(str(failure), reason="DrillRefused", hint=hint)

    async def _reach_engine(self, http: httpx.AsyncClient, endpoint: EndpointRecord) -> ChatServer:
        """Return the group's engine once it has answered a chat. Raises RequestFailed."""
        if endpoint.role == "decode":
            raise RequestFailed("neither engine of a prefill/decode pair answers a chat alone")
        try:
            secret = await self._target.store.get(self._target.keys.secret(endpoint.group))
        except StoreDenied:
            raise RequestFailed("reading an engine's key takes the admin role in etcd") from None
        headers = {"authorization": f"Bearer {decode(Secret, secret.value).api_key}"} if secret else {}
        engine = ChatServer(name=f"the engine of group/{endpoint.group}", url=endpoint.url, http=http, headers=headers)
        await engine.chat(ONE_TOKEN, Progress(), stream=True)
        return engine

    async def _check_chat(self, servers: _Servers, chat: Chat) -> list[Check]:
        try:
            expected = await self._ask(servers.reference, chat, Progress(), stream=True)
        except RequestFailed as error:
            if error.status == 400 and servers.reference is not servers.gateway:  # such as a role that a template lacks
                return [skipped_check(chat.name, str(error))]
            return [Check(chat.name, False, str(error))]
        if chat is MIGRATION:
            return [await self._check_migration(servers, expected)]
        forms = {"whole": False} if servers.reference is servers.gateway else {"streamed": True, "whole": False}
        checks = []
        for form, stream in forms.items():
            name = f"{chat.name}, {form}"
            try:
                actual = await self._ask(servers.gateway, chat, Progress(), stream=stream)
                check = await _judge(servers, name, expected, actual)
                # SGLang has other parsers for whole answers, which the gateway uses unless the answer was cut.
                is_parsed_whole = not stream and actual.finish_reason != "length"
                if is_parsed_whole and not check.holds and servers.reference is not servers.gateway:
                    expected = await self._ask(servers.reference, chat, Progress(), stream=False)
                    check = await _judge(servers, name, expected, actual)
                checks.append(check)
            except RequestFailed as error:
                checks.append(Check(name, False, str(error)))
        return checks

    async def _check_migration(self, servers: _Servers, expected: Answer) -> Check:
        progress = Progress()
        answering = asyncio.create_task(self._ask(servers.gateway, MIGRATION, progress, stream=True))
        try:
            if obstacle := await self._migrate(answering, progress):
                return obstacle
            actual = await answering
        except RequestFailed as error:
            return Check(MIGRATION.name, False, str(error))
        finally:
            answering.cancel()
            await asyncio.gather(answering, return_exceptions=True)
        if actual.migrated_at is None:
            return skipped_check(MIGRATION.name, "the answer ended before it could move")
        check = await _judge(servers, MIGRATION.name, expected, actual)
        return replace(check, seen=f"moved at token {actual.migrated_at}; {check.seen}")

    async def _migrate(self, answering: asyncio.Task[Answer], progress: Progress) -> Check | None:
        """Move the stream as `infctl migrate` does, unless it ends first. Return a check if that is not possible."""
        store = self._target.store
        keys = self._target.keys
        stored = None
        while stored is None:
            await asyncio.sleep(POLL_SECONDS)
            if answering.done():
                return None
            if len(progress.arrivals) >= CHUNKS_BEFORE_MIGRATION:
                stored = await store.get(keys.stream(progress.stream))
        record = decode(StreamRecord, stored.value)
        request = BatchRequest(IntentKind.MIGRATE, at_once=1, reason=self._target.reason)
        try:
            (outcome,) = [outcome async for outcome in carry_out(store, keys, [record], request)]
        except StoreDenied:
            return skipped_check(MIGRATION.name, "migrating takes the operator role in etcd")
        if outcome.fate is Fate.REFUSED:
            return skipped_check(MIGRATION.name, f"refused: {outcome.message}")
        if outcome.fate not in (Fate.DONE, Fate.ENDED):
            return Check(MIGRATION.name, False, f"the stream did not move: {outcome.message}")
        return None

    async def _ask(self, server: ChatServer, chat: Chat, progress: Progress, *, stream: bool) -> Answer:
        """Send a chat and record it for the report. Raises RequestFailed."""
        result = RequestResult(number=len(self._requests), at=self._elapsed(), end=0.0, ended="left")
        try:
            answer = await server.chat(chat.body, progress, stream=stream)
            result = replace(result, ended="done", tokens=len(answer.output_ids), recomputed=answer.migrated_at or 0)
            return answer
        except RequestFailed:
            result = replace(result, ended="error")
            raise
        finally:
            if progress.arrivals:
                pause = max((later - earlier for earlier, later in pairwise(progress.arrivals)), default=0.0)
                result = replace(result, first=round(progress.arrivals[0] - self._began, 3), pause=round(pause, 3))
            self._requests.append(replace(result, stream=progress.stream, end=self._elapsed()))

    def _elapsed(self) -> float:
        return round(time.monotonic() - self._began, 3)


async def _judge(servers: _Servers, name: str, expected: Answer, actual: Answer) -> Check:
    """Compare two answers. Where their tokens part, ask the model how close the choice was."""
    logprobs: dict[int, float] = {}
    if (position := divergence(expected, actual)) is not None:
        with contextlib.suppress(RequestFailed):  # the check then fails, and says that the margin is not known
            logprobs = await servers.reference.next_logprobs([*expected.prompt_ids, *expected.output_ids[:position]])
    return compare(name, expected, actual, logprobs, exact=servers.exact)
