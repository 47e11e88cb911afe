"""Picks up operator intents for this node and its groups, runs them and reports their status.

Invariants: an intent that is too old or names another generation is only marked expired; of a shared intent, each
executor does its own share once; a restarted daemon resumes a started drain; a drained group is held by a durable key
until it is undrained, so no restart brings it back.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from infctl.domain.backoff import backoff
from infctl.domain.errors import StoreError, UsageError
from infctl.domain.ids import parse_address
from infctl.domain.operations.intents import (
    CLOSED,
    FOR_DAEMONS,
    FOR_GATEWAYS,
    Begin,
    Expire,
    IntentKind,
    Leave,
    Resume,
    State,
    judge,
)
from infctl.ports.store import Compare, Delete, Op
from infctl.store.codec import decode
from infctl.store.intent_timer import start_deadline_ms
from infctl.store.records.intents import Intent, IntentStatus
from infctl.store.stamp import now_ms
from infctl_daemon.node.cluster.leases import RotatingLease
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.groups.group_loop import GroupLoop
from infctl_daemon.node.intents.disruption_budget import DisruptionBudget
from infctl_daemon.node.intents.drill_faults import DrillFaults
from infctl_daemon.node.intents.handlers import IntentHandlers, IntentRefused, deadline_of
from infctl_daemon.node.intents.status import RETENTION_SECONDS, RETRY_FIRST, RETRY_MAX, IntentEntry
from infctl_daemon.runtime.tasks import cancel_and_wait

_KINDS = {"node": "node", "group": "group"}


async def _retry[T](call: Callable[[], Awaitable[T]]) -> T:
    """Call until etcd responds; the daemon's shutdown cancels it."""
    delays = backoff(RETRY_FIRST, RETRY_MAX)
    while True:
        try:
            return await call()
        except StoreError:
            await asyncio.sleep(next(delays))


class IntentRunner:
    """`loop_of` returns the loop of a group that this node owns; `release_group` applies its specification again."""

    def __init__(
        self, context: NodeContext, loop_of: Callable[[str], GroupLoop | None], release_group: Callable[[str], None]
    ) -> None:
        self._context = context
        self._loop_of = loop_of
        self._budget = DisruptionBudget(context.store, context.keys, context.node)
        self._lease = RotatingLease(context.store, ttl=RETENTION_SECONDS, rotation=RETENTION_SECONDS / 6)
        self._open: dict[str, tuple[Intent, bytes]] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._handlers = IntentHandlers(context, loop_of, release_group, self._budget, self._tasks)
        self._drills = DrillFaults(context, self._handlers, loop_of)
        self._closed: set[str] = set()
        self._is_listed = False

    # watch events
    def changed(self, parts: tuple[str, ...], value: bytes | None) -> None:
        """Handle a write or delete of `intents/<parts>`. Raises BadRecord."""
        match parts:
            case (name,) if value is None:
                self._open.pop(name, None)
                self._closed.discard(name)
            case (name,) if value is not None and name not in self._closed:
                if (intent := decode(Intent, value)).kind not in FOR_GATEWAYS:
                    self._open[name] = (intent, value)
                    self.start_open()
            case (name, "status", executor) if value is not None and self._is_closing_status(name, executor, value):
                self._closed.add(name)
                self._open.pop(name, None)

    def _is_closing_status(self, name: str, executor: str, value: bytes) -> bool:
        """Check whether this status ends the intent for this node. Raises BadRecord."""
        if decode(IntentStatus, value).state not in CLOSED:
            return False
        is_shared = name in self._open and self._open[name][0].executors
        return executor == self._context.node or not is_shared

    def begin(self) -> None:
        """Start the open intents, once the store has been listed."""
        self._is_listed = True
        for group in set(self._context.cluster.holds) - set(self._context.cluster.specs):
            self.on_group_deleted(group)
        self.start_open()

    def on_group_deleted(self, group: str) -> None:
        """Delete the hold of a deleted group, so that a new group of that name can start."""
        self._start_once(f"hold of {group}", partial(self._delete_hold, group))

    def on_hold_lifted(self, group: str) -> None:
        """Route to the group again if the drain that withdrew it has ended without being resumed."""
        self._start_once(f"endpoint of {group}", partial(self._restore_endpoint, group))

    def _start_once(self, name: str, write: Callable[[], Awaitable[None]]) -> None:
        if self._is_listed and name not in self._tasks:
            task = asyncio.get_running_loop().create_task(_retry(write), name=name)
            self._tasks[name] = task
            task.add_done_callback(partial(self._on_task_done, name))

    async def _delete_hold(self, group: str) -> None:
        """Delete the hold if the group has no specification. The compare makes this safe on any node."""
        keys = self._context.keys
        await self._context.store.txn([Compare.absent(keys.group_spec(group))], [Delete(keys.group_hold(group))])

    async def _restore_endpoint(self, group: str) -> None:
        loop = self._loop_of(group)
        if loop is not None and loop.processes_left and not loop.executor.draining:
            await self._context.transactions.restate(group, loop.state.launch, loop.executor.health_state)

    def start_open(self) -> None:
        """Start every open intent for this node. Also called when the node gains a group."""
        if not self._is_listed:
            return
        for name, (intent, value) in list(self._open.items()):
            if name in self._tasks or intent.kind not in FOR_DAEMONS or not self._concerns_this_node(intent):
                continue
            entry = IntentEntry(self._context.store, self._context.keys, self._context.node, intent, value, self._lease)
            task = asyncio.get_running_loop().create_task(self._execute(entry), name=f"intent {name}")
            self._tasks[name] = task
            task.add_done_callback(partial(self._on_task_done, name))

    def _on_task_done(self, name: str, task: asyncio.Task[None]) -> None:
        self._open.pop(name, None)
        self._tasks.pop(name, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._context.log.error("an intent could not be carried out", intent=name, exc_info=error)

    def _concerns_this_node(self, intent: Intent) -> bool:
        kind, name = self._parse_target(intent)
        if kind == "node":
            return self._context.node in (name, *intent.executors)
        if kind == "gpu":
            return self._context.node in intent.executors
        return name in self._context.cluster.specs

    @staticmethod
    def _parse_target(intent: Intent) -> tuple[str, str]:
        if intent.target.startswith("gpu/"):  # a GPU's name, or NODE/PCI
            return "gpu", intent.target.removeprefix("gpu/")
        try:
            return parse_address(intent.target, _KINDS)
        except UsageError:
            return "", ""

    async def close(self) -> None:
        """Cancel running intents; the next daemon resumes them."""
        self._is_listed = False
        await cancel_and_wait(*self._tasks.values())
        await self._handlers.view.close()

    # one intent
    async def _execute(self, entry: IntentEntry) -> None:
        kind, name = self._parse_target(entry.intent)
        key = self._context.keys.group_generation(name) if kind == "group" else ""
        if not await _retry(partial(entry.refresh, key)):
            return
        status = entry.status
        intent = entry.intent
        verdict = judge(
            generation=intent.generation,
            not_after_ms=await _retry(partial(start_deadline_ms, self._context.store, intent)),
            now_ms=now_ms(),
            current=entry.generation,
            state=status.state if status else "",
            deadline_ms=status.began_ms + deadline_of(intent) * 1000.0 if status else 0.0,
        )
        log = self._context.log
        if isinstance(verdict, Expire) and status is not None and await self._is_stopped(intent):
            verdict = Resume()  # nothing is left to stop; only the final status is written
        match verdict:
            case Leave():
                return
            case Expire(why):
                log.warning("intent expired", intent=intent.intent, kind=intent.kind, target=intent.target, why=why)
                await self._abandon(entry, State.EXPIRED, "expired", why)
                return
            case Begin() | Resume():
                log.info("intent started", intent=intent.intent, kind=intent.kind, target=intent.target)
        try:
            if undrain := await _retry(partial(self._find_later_undrain, intent)):
                step = "started" if isinstance(verdict, Begin) else "resumed"
                await self._abandon(entry, State.DONE, "undrained", f"by {undrain.actor}, before the drain {step}")
                return
            match intent.kind, kind:
                case IntentKind.DRAIN, "group":
                    await self._handlers.drain(entry, [name], f"group/{name}", isinstance(verdict, Resume))
                case IntentKind.DRAIN, "node":
                    groups = self._handlers.groups_on(name)
                    await self._handlers.drain(entry, groups, f"node/{name}", isinstance(verdict, Resume))
                case IntentKind.DRAIN, "gpu":
                    groups = self._handlers.groups_on_gpu(intent)
                    await self._handlers.drain(entry, groups, intent.target, isinstance(verdict, Resume))
                case IntentKind.RESTART, "group":
                    await self._handlers.restart(entry, name, isinstance(verdict, Resume))
                case IntentKind.CLEAR, "gpu":
                    await self._handlers.clear(entry)
                case IntentKind.DRILL, _:
                    await self._drills.inject(entry, isinstance(verdict, Resume))
                case IntentKind.UNDRAIN, "group":
                    await self._handlers.undrain_group(entry, name)
                case IntentKind.UNDRAIN, "node" | "gpu":
                    await self._handlers.undrain_all(entry, intent.target)
                case _:
                    raise IntentRefused(f"a node daemon cannot run {intent.kind} on a {kind}")
        except IntentRefused as refusal:
            await self._abandon(entry, State.FAILED, "refused", str(refusal))
        except Exception as error:
            log.exception("an intent failed", intent=intent.intent)
            await self._abandon(entry, State.FAILED, "failed", f"internal error: {error!r}")
        finally:
            if entry.closed:
                self._closed.add(intent.intent)

    async def _is_stopped(self, intent: Intent) -> bool:
        kind, name = self._parse_target(intent)
        groups = [name] if kind == "group" else self._handlers.groups_on(name)
        if kind == "gpu":
            groups = self._handlers.groups_on_gpu(intent)
        loops = [self._loop_of(group) for group in groups]
        for loop in loops:
            if loop is not None:
                await loop.caught_up()
        return not any(loop is not None and loop.processes_left for loop in loops)

    async def _abandon(self, entry: IntentEntry, state: State, outcome: str, message: str) -> None:
        """Close an unfinished intent, and lift its holds in the same transaction."""
        intent = entry.intent
        holds = self._context.cluster.holds.items()
        groups = [
            group
            for group, hold in holds
            if hold.intent == intent.intent and self._handlers.may_lift_hold(group, intent)
        ]
        deletes: list[Op] = [Delete(self._context.keys.group_hold(group)) for group in groups]
        await self._handlers.close(entry, state, outcome, message, deletes)

    async def _find_later_undrain(self, drain: Intent) -> Intent | None:
        """Find a later undrain of the same target; both may have been queued while the daemon was down."""

        async def written_at(intent: Intent) -> int:
            kv = await self._context.store.get(self._context.keys.intent(intent.intent))
            return kv.create_revision if kv else 0

        for intent, _ in list(self._open.values()):
            undoes = (
                drain.kind == IntentKind.DRAIN and intent.kind == IntentKind.UNDRAIN and intent.target == drain.target
            )
            if undoes and await written_at(intent) > await written_at(drain):
                return intent
        return None
