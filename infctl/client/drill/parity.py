"""Runs the parity drill. Its chats and the rules for comparing answers are in `domain.drill.parity`.

Invariants: it sends one request at a time, and writes nothing to the cluster but the intent to migrate its own stream.
Whatever it cannot compare is a skipped check with the reason.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import pairwise

from infctl.client.drill.chat_server import ChatServer, Progress, RequestFailed
from infctl.client.drill.doctor_watch import DoctorWatch
from infctl.client.drill.servers import list_chat_endpoints, reach_engine, reach_gateway
from infctl.client.drill.target import DrillTarget
from infctl.client.ops.stream_batch import BatchRequest, carry_out
from infctl.domain.drill.model import Drill
from infctl.domain.drill.outcome import Outcome
from infctl.domain.drill.parity import CHATS, ENGINE_CHECK, MIGRATION, Answer, Chat, compare, divergence, reason_to_skip
from infctl.domain.drill.verdict import Check, Observations, RequestResult, check_findings, skipped_check
from infctl.domain.errors import StoreDenied
from infctl.domain.operations.bulk import Fate
from infctl.domain.operations.intents import IntentKind
from infctl.store.codec import decode
from infctl.store.records.cluster import StreamRecord

CHUNKS_BEFORE_MIGRATION = 3  # so that there are tokens to carry over
POLL_SECONDS = 0.02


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

    async def _check_all(self, clients: contextlib.AsyncExitStack) -> None:
        ready = await list_chat_endpoints(self._target)
        endpoint = ready[0]
        gateway = await reach_gateway(self._target, endpoint, clients)
        try:
            reference = await reach_engine(self._target, endpoint, clients)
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
