"""Executes operators' `cancel` and `migrate` intents on this gateway's streams.

An intent is not executed if it is past its deadline, or the stream's term is not the one that the operator saw. Its
status is written only once. Both kinds are safe to repeat after a restart.
"""

import asyncio
from collections.abc import Callable

import structlog

from infctl.domain.backoff import backoff
from infctl.domain.errors import StoreError
from infctl.domain.ids import request_of
from infctl.domain.operations.intents import CLOSED, FOR_GATEWAYS, Expire, IntentKind, Leave, State, judge
from infctl.domain.request import events as ev
from infctl.domain.request.machine import RUNNING, TERMINAL, Phase
from infctl.ports.request_store import RequestStore
from infctl.ports.store import Compare, Get, Put, Store
from infctl.store.codec import BadRecord, decode, encode
from infctl.store.intent_timer import start_deadline_ms
from infctl.store.records.cluster import StreamRecord
from infctl.store.records.intents import Intent, IntentStatus
from infctl.store.stamp import now_ms, now_text
from infctl.store.stream_intents import PREPARE_TIMEOUT_SECONDS
from infctl_daemon.gateway.admin.abort_check import AbortCheck
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.journal.records import RecordPublisher
from infctl_daemon.gateway.journal.watch import Changes, follow
from infctl_daemon.gateway.resume.remote_cancel import RemoteCanceller
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.routing.watcher import FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS
from infctl_daemon.gateway.scheduler.moves.migration import Migrator, NotMigrated
from infctl_daemon.gateway.streams.registry import StreamRegistry
from infctl_daemon.gateway.streams.stream import Stream

log = structlog.get_logger()
MAX_CONCURRENT = 64
MAX_OPEN = 4096
MAX_TRIES = 8
CANCEL_WAIT = 4.0  # seconds; an abort takes at most 2
MOVE_WAIT = 15.0  # seconds from a switch to the first token
FLUSH_WAIT = 1.0
FORGET_WAIT = 10.0
POLL_INTERVAL = 0.05

IntentOutcome = tuple[State, str, str, int]  # state, outcome, message, streams moved


class StreamIntentRunner:
    """`run` follows the intents until cancelled; call `recheck` after a takeover."""

    def __init__(
        self,
        context: GatewayContext,
        table: RoutingTable,
        registry: StreamRegistry,
        records: RecordPublisher,
        store: Store,
        request_store: RequestStore,
        migrator: Migrator,
        aborts: AbortCheck,
        canceller: RemoteCanceller,
    ) -> None:
        self._context = context
        self._table = table
        self._registry = registry
        self._records = records
        self._store = store
        self._request_store = request_store
        self._keys = context.keys
        self._migrator = migrator
        self._aborts = aborts
        self._canceller = canceller
        self._open_intents: dict[str, Intent] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        # by kind, so that no cancel waits for slow moves
        self._slots = {str(kind): asyncio.Semaphore(MAX_CONCURRENT) for kind in FOR_GATEWAYS}

    async def run(self) -> None:
        await follow(self._store, self._keys.intents, self._open_intents.clear, self._apply)

    def _apply(self, changes: Changes) -> None:
        for change in changes:
            self._on_key_changed(change.key, change.value)

    def _on_key_changed(self, key: str, value: bytes | None) -> None:
        match self._keys.parts(key):
            case ("intents", name) if value is None:
                self._open_intents.pop(name, None)
            case ("intents", name) if value is not None:
                try:
                    intent = decode(Intent, value)
                except BadRecord as error:
                    log.warning("store.bad_record", key=key, why=error.message)
                    return
                if intent.kind in FOR_GATEWAYS and len(self._open_intents) < MAX_OPEN:
                    self._open_intents[name] = intent
                    self._start_intent(name, intent)
            case ("intents", name, "status", executor) if value is not None:
                open_intent = self._open_intents.get(name)
                is_only_executor = open_intent is not None and open_intent.executors == [executor]
                if executor == self._context.name or is_only_executor:
                    self._open_intents.pop(name, None)

    def recheck(self, stream: str) -> None:
        """Evaluate the open intents for a stream that has just become ours."""
        for name, intent in list(self._open_intents.items()):
            if intent.target in (f"stream/{stream}", f"stream/{request_of(stream)}"):
                self._start_intent(name, intent)

    def _start_intent(self, name: str, intent: Intent) -> None:
        if name in self._tasks or not self._is_executor(intent):
            return
        task = asyncio.get_running_loop().create_task(self._run_with_retries(name, intent), name=f"intent {name}")
        self._tasks[name] = task
        task.add_done_callback(lambda _: self._tasks.pop(name, None))

    def _is_executor(self, intent: Intent) -> bool:
        kind, _, target = intent.target.partition("/")
        return self._context.name in intent.executors or (kind == "stream" and bool(self._registry.find(target)))

    async def _run_with_retries(self, name: str, intent: Intent) -> None:
        async with self._slots[intent.kind]:
            delays = backoff(FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS)
            begun = False
            outcome: IntentOutcome | None = None
            for _ in range(MAX_TRIES):
                try:
                    if outcome is None:
                        evaluated = await self._evaluate(name)
                        if evaluated is None:
                            return
                        intent, verdict = evaluated
                        if isinstance(verdict, Expire):
                            outcome = (State.EXPIRED, "expired", verdict.why, 0)
                        else:
                            begun = True
                            outcome = await self._execute(intent)
                    await self._close(intent, *outcome)
                    self._open_intents.pop(name, None)
                    return
                except StoreError as error:
                    log.debug("intent.unanswered", intent=name, begun=begun, why=error.message)
                    await asyncio.sleep(next(delays))
                except Exception as error:
                    log.exception("intent.failed", intent=name)
                    outcome = (State.FAILED, "failed", f"internal error: {error!r}", 0)

    async def _evaluate(self, name: str) -> tuple[Intent, object] | None:
        """Return the current intent and its verdict, or None if nothing is left to do. Raises StoreError."""
        keys = self._keys
        reply = await self._store.txn([], [Get(keys.intent(name)), Get(keys.intent_status(name, self._context.name))])
        intent_kvs, status_kvs = reply.gets
        if not intent_kvs:
            return None
        try:
            intent = decode(Intent, intent_kvs[0].value)
            reported_state = decode(IntentStatus, status_kvs[0].value).state if status_kvs else ""
            terms = {stream.id: stream.state.epoch.term for stream in self._find_streams(intent)}
            if terms:
                stored = await self._request_store.txn([], [Get(keys.stream(stream)) for stream in terms])
                for kvs in stored.gets:
                    for kv in kvs:
                        record = decode(StreamRecord, kv.value)
                        terms[record.stream] = max(terms[record.stream], record.term)
        except BadRecord as error:
            log.warning("store.bad_record", key=keys.intent(name), why=error.message)
            return None
        if reported_state in CLOSED:
            return None
        seen_term, current = self._compare_generations(intent, terms)
        not_after_ms = await start_deadline_ms(self._store, intent)
        verdict = judge(
            generation=seen_term, not_after_ms=not_after_ms, now_ms=now_ms(), current=current, state=reported_state
        )
        return None if isinstance(verdict, Leave) else (intent, verdict)

    def _compare_generations(self, intent: Intent, terms: dict[str, int]) -> tuple[int, int]:
        """Return the generation or term that the operator saw, and the current one. The first mismatch decides."""
        if intent.target.startswith("group/"):
            record = self._table.of_group(intent.target.removeprefix("group/"))
            return intent.generation, record.generation if record else intent.generation
        parameter = intent.parameters.get("terms")
        seen_terms = parameter if isinstance(parameter, dict) else {}
        for stream, term in terms.items():
            if (seen_term := seen_terms.get(stream, intent.generation)) != term:
                return seen_term if isinstance(seen_term, int) else 0, term
        return intent.generation, intent.generation

    def _find_streams(self, intent: Intent) -> list[Stream]:
        kind, _, target = intent.target.partition("/")
        return self._registry.find(target) if kind == "stream" else []

    async def _execute(self, intent: Intent) -> IntentOutcome:
        target_group = str(intent.parameters.get("to") or "")
        match intent.kind, intent.target.partition("/")[::2]:
            case IntentKind.CANCEL, ("stream", target):
                return await self._cancel(intent, target)
            case IntentKind.MIGRATE, ("stream", _):
                return await self._migrate(intent, self._find_streams(intent), target_group)
            case IntentKind.MIGRATE, ("group", group):
                record = self._table.of_group(group)
                streams = self._registry.streams_on(record.launch) if record else []
                return await self._migrate(intent, streams, target_group)
        return State.FAILED, "refused", f"gateways do not support {intent.kind} of {intent.target}", 0

    async def _cancel(self, intent: Intent, target: str) -> IntentOutcome:
        actor = intent.actor or "operator"
        local_streams = self._registry.find(target)
        if not local_streams and await self._canceller.cancel_leftovers(target, actor):
            return State.DONE, "cancelled", "after its gateway restarted", 0
        streams = [stream for stream in local_streams if stream.state.phase not in TERMINAL]
        launches = {stream.state.launch for stream in streams if stream.state.launch}
        for stream in streams:
            stream.feed(ev.CancelRequested(actor))
        waits = [asyncio.ensure_future(stream.ended.wait()) for stream in streams]
        if waits:
            await asyncio.wait(waits, timeout=CANCEL_WAIT)
        for wait in waits:
            wait.cancel()
        cancelled = [stream for stream in streams if stream.state.phase in (Phase.CANCELLED, Phase.CANCELLING)]
        if not cancelled:
            return State.DONE, "unchanged", "it is no longer running", 0
        message = f"at token {sum(stream.state.committed for stream in cancelled)}"
        if intent.parameters.get("confirm"):
            confirmations = await asyncio.gather(*(self._aborts.forgotten(launch, FORGET_WAIT) for launch in launches))
            if not all(confirmations):
                return State.DONE, "unconfirmed", f"{message}, but its engine still reports it", 0
        return State.DONE, "cancelled", message, 0

    async def _migrate(self, intent: Intent, streams: list[Stream], target_group: str) -> IntentOutcome:
        """Migrate the streams, and wait until each is decoding elsewhere or has ended."""
        if not streams:
            return State.DONE, "unchanged", "none of its streams runs on this gateway", 0
        actor = intent.actor or "operator"
        is_named = intent.target.startswith("stream/") and not intent.parameters.get("selected")
        moving: list[tuple[Stream, str]] = []
        refusals: list[NotMigrated] = []
        for stream in streams:
            old_launch = stream.state.launch
            refusal = self._migrator.move(stream, actor, target_group, is_named=is_named)
            if refusal is None:
                moving.append((stream, old_launch))
            else:
                refusals.append(refusal)
        await self._await_moves([stream for stream, _ in moving], actor)
        for stream, old_launch in list(moving):
            if stream.placement.launch == old_launch and stream.state.phase not in RUNNING | {Phase.FAILED}:
                moving.remove((stream, old_launch))
                refusals.append(NotMigrated("ended", "it ended before its target was prepared"))
        moved = sum(
            1
            for stream, old_launch in moving
            if stream.placement.launch != old_launch and stream.state.phase is not Phase.FAILED
        )
        notes = [f"{refusal.reason}: {refusal.message}" for refusal in refusals[:1]]
        if refusals and len(streams) > 1:
            notes.append(f"{len(refusals)} of {len(streams)} not migrated")
        if moved < len(moving):
            notes.append(f"{len(moving) - moved} did not arrive")
        if len(streams) == moved == 1:
            notes.append(f"to group/{streams[0].placement.group} at token {streams[0].state.committed}")
        message = "; ".join(notes)
        if moved:
            return State.DONE, "migrated", message, moved
        if all(refusal.reason == "ended" for refusal in refusals) and not moving:
            return State.DONE, "unchanged", message, 0
        return State.FAILED, "failed" if moving else "refused", message, 0

    async def _await_moves(self, streams: list[Stream], actor: str) -> None:
        self._context.open_migrations += 1
        try:
            await self._wait_while(lambda: any(stream.preparation for stream in streams), PREPARE_TIMEOUT_SECONDS)
            for stream in streams:
                self._migrator.call_off(stream, actor)
            paused = RUNNING - {Phase.DECODING}
            await self._wait_while(lambda: any(stream.state.phase in paused for stream in streams), MOVE_WAIT)
        finally:
            self._context.open_migrations -= 1

    async def _wait_while(self, condition: Callable[[], bool], timeout: float) -> None:
        deadline = self._context.now() + timeout
        while condition() and self._context.now() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL)

    async def _close(self, intent: Intent, state: State, outcome: str, message: str, moved: int) -> None:
        """Write the intent's status, after the stream's record that its sender may read next. Raises StoreError."""
        keys = self._keys
        name = self._context.name
        kind, _, target = intent.target.partition("/")
        if kind == "stream":
            await self._records.flush(target, FLUSH_WAIT)
        kv = await self._store.get(keys.intent(intent.intent))
        if kv is None:
            return  # the intent was deleted
        status = IntentStatus(
            intent=intent.intent, executor=f"gateway/{name}", state=str(state), outcome=outcome, message=message,
            moved=moved, updated_at=now_text(),
        )  # fmt: skip
        key = keys.intent_status(intent.intent, name)
        compares = [Compare.absent(key), Compare.present(keys.intent(intent.intent))]
        await self._store.txn(compares, [Put(key, encode(status), kv.lease)])
        fields = {"intent": intent.intent, "outcome": outcome, "moved": moved}
        summary = f"{intent.kind} by {intent.actor}: {outcome}{f' ({message})' if message else ''}"
        self._records.announce(f"intent.{state}", intent.target, "", summary, fields)
        log.info("intent.closed", kind=intent.kind, target=intent.target, actor=intent.actor, **fields)
