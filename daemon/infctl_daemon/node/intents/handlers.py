"""Handlers for the drain, restart, undrain and clear intents.

Invariants: a group has at most one drain at a time; its hold is written when the drain starts and removed when the
drain fails or is undone; each status change is in one transaction with its effects.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

import msgspec

from infctl.domain.errors import StoreError
from infctl.domain.operations.drain import DrainSchedule, Result
from infctl.domain.operations.intents import State
from infctl.ports.store import Compare, Delete, Op, Put
from infctl.store.codec import BadRecord, Stored, decode_stored, encode
from infctl.store.controller_records import CONTROLLER
from infctl.store.intent_records import Hold, Intent, IntentStatus
from infctl.store.records import NodeSpec
from infctl.store.stamp import now_ms, now_text, text_of
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.groups.group_loop import GroupLoop
from infctl_daemon.node.intents.disruption_budget import DisruptionBudget
from infctl_daemon.node.intents.drain_view import ClusterDrainView
from infctl_daemon.node.intents.drains import DrainRequest, GroupDrain, progress_of
from infctl_daemon.node.intents.status import RETRY_FIRST, RETRY_MAX, IntentEntry

SPACING = 0.5  # minimum seconds between progress writes


class IntentRefused(Exception):
    """The intent cannot be carried out; the message says why."""


class IntentHandlers:
    """`tasks` holds the running intents by name."""

    def __init__(
        self,
        context: NodeContext,
        loop_of: Callable[[str], GroupLoop | None],
        let_go: Callable[[str], None],
        permissions: DisruptionBudget,
        tasks: Mapping[str, asyncio.Task[None]],
    ) -> None:
        self._context = context
        self._loop_of = loop_of
        self._let_go = let_go
        self._budget = permissions
        self._tasks = tasks
        self.view = ClusterDrainView(context.store, context.keys, context.log)
        self._drains: dict[str, GroupDrain] = {}
        self._drain_of: dict[str, str] = {}  # group → the intent that drains it

    def groups_on(self, node: str) -> list[str]:
        """Return this node's groups that are placed on, running on or held by a drain of `node`."""
        world = self._context.world
        found = []
        for group, (spec, _) in sorted(world.specs.items()):
            loop = self._loop_of(group)
            hold = world.holds.get(group)
            hosts = {host.node for host in spec.placement}
            if loop is not None and loop.processes_left and loop.executor.launch is not None:
                hosts |= {host.node for host in loop.executor.launch.spec.placement}
            if node in hosts or (hold is not None and hold.by == f"node/{node}"):
                found.append(group)
        return found

    def may_lift_hold(self, group: str, intent: Intent) -> bool:
        """Check that this daemon may lift the hold: as owner, or as the target if the owner is not an executor."""
        owner = self._context.world.owners.get(group, "")
        if owner == self._context.node:
            return True
        return intent.target == f"node/{self._context.node}" and owner not in intent.executors

    async def clear(self, entry: IntentEntry) -> None:
        """Close a GPU's findings for an operator. Raises IntentRefused."""
        intent = entry.intent
        pci, finding = (str(intent.parameters.get(word) or "") for word in ("pci", "finding"))
        if why := self._context.gpus.clear(pci, finding, intent.actor, intent.reason):
            raise IntentRefused(why)
        await self.close(entry, State.DONE, "cleared", finding or "all findings")

    async def close(
        self, entry: IntentEntry, state: State, outcome: str, message: str, ops: list[Op] | None = None
    ) -> None:
        intent = entry.intent
        await entry.close(entry.fresh(state, outcome=outcome, message=message), ops or [])
        self._context.events.emit(
            f"intent.{state}",
            intent.target,
            reason=outcome,
            message=f"{intent.kind} by {intent.actor}: {outcome}{f' ({message})' if message else ''}",
            intent=intent.intent,
        )

    # drain
    async def drain(self, entry: IntentEntry, groups: list[str], by: str, resumed: bool) -> None:
        context = self._context
        intent = entry.intent
        keys = self._context.keys
        holds = context.world.holds
        todo = []
        joined = self._removals(groups) if by.startswith("node/") else {}
        for group in groups:
            hold = holds.get(group)
            busy = self._drain_of.get(group)
            if group in joined:
                continue
            if resumed and (hold is None or hold.intent != intent.intent):
                continue  # undrained in the meantime
            if busy is not None:
                raise IntentRefused(f"group/{group} is being drained or restarted by intent {busy}")
            if hold is not None and hold.intent != intent.intent:
                if by.startswith("group/"):
                    await self.close(entry, State.DONE, "unchanged", f"already {hold.state} by {hold.actor}")
                    return
                continue  # held by another intent
            todo.append(group)
        hold_of = {
            g: Hold(group=g, intent=intent.intent, by=by, state="draining", actor=intent.actor, reason=intent.reason,
                    at=now_text())
            for g in todo
        }  # fmt: skip
        effects: list[Op] = [Put(keys.group_hold(g), encode(hold)) for g, hold in hold_of.items()]
        compares: list[Compare] = []
        if not resumed and by == f"node/{context.node}":
            stored = await self._node_spec()
            spec = msgspec.structs.replace(
                stored.record, cordoned=True, drain=intent.intent, actor=intent.actor, reason=intent.reason
            )
            effects.append(Put(keys.node_spec(context.node), stored.encode(spec)))
            compares.append(Compare.unchanged(keys.node_spec(context.node), stored.mod_revision))
        status = await self.begin(entry, effects if not resumed else [], compares, resumed)
        for group, hold in hold_of.items():
            holds.setdefault(group, hold)  # do not wait for the watch
        ended = await self._run(entry, status, todo, resumed=resumed)
        if by.startswith("node/"):  # the node is not drained before the controller's drains on it have ended
            joined |= self._removals(groups)
            if tasks := [self._tasks[d.intent] for d in joined.values() if d.intent in self._tasks]:
                await asyncio.wait(tasks)
            ended = joined | ended
        ops: list[Op] = []
        for group in todo:
            if (now := holds.get(group)) is None or now.intent != intent.intent:
                continue  # undrained while other groups were still draining
            gone = group not in self._context.world.specs
            if gone or (group in ended and ended[group].state.result is not Result.DRAINED):
                ops.append(Delete(keys.group_hold(group)))
                continue
            hold = msgspec.structs.replace(hold_of[group], state="drained", at=now_text())
            ops.append(Put(keys.group_hold(group), encode(hold)))
        shared = by == f"node/{context.node}" and len(intent.executors) > 1
        await self._end(entry, ended, "cordoned" if shared and not (todo or joined) else "drained", ops)

    def _removals(self, groups: list[str]) -> dict[str, GroupDrain]:
        """Return the controller's running drains of these groups."""
        holds = self._context.world.holds
        return {g: self._drains[g] for g in groups if g in self._drains and g in holds and holds[g].actor == CONTROLLER}

    async def restart(self, entry: IntentEntry, group: str, resumed: bool) -> None:
        context = self._context
        if (busy := self._drain_of.get(group)) is not None:
            raise IntentRefused(f"group/{group} is being drained or restarted by intent {busy}")
        if (hold := context.world.holds.get(group)) is not None:
            raise IntentRefused(f"group/{group} is {hold.state} by {hold.actor}: undrain it first")
        if closed := self._cordoned(group):
            raise IntentRefused(f"node/{closed} is cordoned, so the group would not start again")
        if resumed and entry.generation != entry.intent.generation:
            await self.close(entry, State.DONE, "restarted", f"generation {entry.generation} is registered")
            return
        status = await self.begin(entry, [], [], resumed)
        ended = await self._run(entry, status, [group], restart=True, resumed=resumed)
        self._let_go(group)
        await self._end(entry, ended, "restarted", [])

    async def begin(
        self, entry: IntentEntry, effects: list[Op], compares: list[Compare], resumed: bool
    ) -> IntentStatus:
        """Mark the intent running, together with `effects`. Raises IntentRefused on a conflicting write."""
        if resumed and entry.status is not None:
            return entry.status
        began = now_ms()
        status = entry.fresh(
            State.RUNNING,
            began_at=text_of(began),
            began_ms=began,
            deadline_at=text_of(began + deadline_of(entry.intent) * 1000.0),
        )
        delay = RETRY_FIRST
        while True:
            try:
                if await entry.write(status, effects, compares):
                    return status
                raise IntentRefused("conflict with a concurrent change; try again")
            except StoreError:
                await asyncio.sleep(delay)
                delay = min(RETRY_MAX, 2 * delay)

    async def _run(
        self, entry: IntentEntry, status: IntentStatus, groups: list[str], *, restart: bool = False, resumed: bool
    ) -> dict[str, GroupDrain]:
        """Drain the groups concurrently, within the disruption budget, and report progress in the status."""
        intent = entry.intent
        specs = self._context.world.specs
        began = asyncio.get_running_loop().time() - max(0.0, now_ms() - status.began_ms) / 1000.0
        moved = asyncio.Event()
        drains: dict[str, GroupDrain] = {}
        for group in groups:
            if (loop := self._loop_of(group)) is None or group not in specs:
                continue
            timers = specs[group][0].drain
            order = DrainRequest(
                intent.intent,
                began=began,
                instants=DrainSchedule.of(deadline_of(intent), timers.hand_over, timers.kill_grace),
                restart=restart,
                at_once=bool(intent.parameters.get("now")),
                below_min=bool(intent.parameters.get("below_min")),
                resumed=resumed,
                replace_first=bool(specs[group][0].template_hash) and intent.target.startswith("node/"),
            )
            drains[group] = GroupDrain(self._context, loop, order, self.view, self._budget, moved.set, self._let_go)
        self._drains |= drains
        self._drain_of |= dict.fromkeys(drains, intent.intent)
        telling = asyncio.get_running_loop().create_task(self._report_progress(entry, drains, moved))
        try:
            async with asyncio.TaskGroup() as tasks:
                for drain in drains.values():
                    tasks.create_task(drain.run())
        finally:
            telling.cancel()
            await asyncio.gather(telling, return_exceptions=True)
            for group in drains:
                self._drains.pop(group, None)
                self._drain_of.pop(group, None)
        return drains

    async def _report_progress(self, entry: IntentEntry, drains: dict[str, GroupDrain], moved: asyncio.Event) -> None:
        """Write progress whenever it changes, at most every `SPACING` seconds."""
        said = None
        while True:
            await moved.wait()
            moved.clear()
            lines = [progress_of(drain, self._context) for drain in drains.values()]
            if lines != said:
                try:
                    await entry.write(entry.fresh(State.RUNNING, groups=lines))
                    said = lines
                except (StoreError, BadRecord):
                    moved.set()
            await asyncio.sleep(SPACING)

    async def _end(self, entry: IntentEntry, ended: dict[str, GroupDrain], good: str, ops: list[Op]) -> None:
        results = {g: d.state.result for g, d in ended.items()}
        cut = sum(d.cut for d in ended.values())
        moved = sum(d.moved for d in ended.values())
        outcome = good
        for worse in (Result.UNDRAINED, Result.FAILED):
            if worse in results.values():
                outcome = str(worse)
        state = State.FAILED if outcome == Result.FAILED else State.DONE
        whys = [f"{g}: {d.state.why}" if len(ended) > 1 else d.state.why for g, d in ended.items() if d.state.why]
        message = "; ".join(filter(None, [_stream_summary(moved, cut), *whys]))
        lines = [progress_of(drain, self._context) for drain in ended.values()]
        await entry.close(entry.fresh(state, outcome=outcome, message=message, moved=moved, cut=cut, groups=lines), ops)
        intent = entry.intent
        self._context.events.emit(
            f"{intent.kind}.{state}", intent.target, reason=outcome, intent=intent.intent,
            message=f"{outcome} for {intent.actor}{f' ({message})' if message else ''}",
        )  # fmt: skip

    # undrain
    async def undrain_group(self, entry: IntentEntry, group: str) -> None:
        active = await self._cancel_drains([group], entry.intent.actor)
        keys = self._context.keys
        world = self._context.world
        if not active and group not in world.holds:
            await self.close(entry, State.DONE, "unchanged", "is not drained")
            return
        closed = self._cordoned(group)
        message = f"node/{closed} is cordoned; the group starts once it is uncordoned" if closed else ""
        await self.close(entry, State.DONE, "undrained", message, [Delete(keys.group_hold(group))])
        world.holds.pop(group, None)
        self._let_go(group)

    async def undrain_node(self, entry: IntentEntry, node: str) -> None:
        """Lift the holds of the node's drain. On that node itself, uncordon it in the same transaction."""
        keys = self._context.keys
        context = self._context
        intent = entry.intent

        def held() -> list[str]:
            ours = [g for g, hold in context.world.holds.items() if hold.by == f"node/{node}"]
            return sorted(group for group in ours if self.may_lift_hold(group, intent))

        await self._cancel_drains(held(), intent.actor)
        groups = held()
        message = f"{len(groups)} group{'s start' if len(groups) != 1 else ' starts'} again" if groups else ""
        if node != context.node:
            ops: list[Op] = [Delete(keys.group_hold(group)) for group in groups]
            done = ("undrained", message) if groups else ("unchanged", "is not drained")
            await self.close(entry, State.DONE, *done, ops)
            return
        for _ in range(5):
            stored = await self._node_spec()
            if not stored.record.cordoned and not groups:
                await self.close(entry, State.DONE, "unchanged", "is not drained")
                return
            spec = msgspec.structs.replace(
                stored.record, cordoned=False, drain="", actor=intent.actor, reason=intent.reason
            )
            ops = [Delete(keys.group_hold(group)) for group in groups]
            ops.append(Put(keys.node_spec(context.node), stored.encode(spec)))
            status = entry.fresh(State.DONE, outcome="undrained", message=message)
            compare = Compare.unchanged(keys.node_spec(context.node), stored.mod_revision)
            try:
                if await entry.write(status, ops, [compare], close=True):
                    return  # the watch delivers the changed holds and node record
            except StoreError:
                await asyncio.sleep(1.0)
        raise IntentRefused("too many concurrent changes to the node's record; try again")

    async def _cancel_drains(self, groups: list[str], by: str) -> bool:
        """Cancel the groups' running drains where still possible, and wait. Return False if there were none."""
        active = {group: self._drains[group] for group in groups if group in self._drains}
        for drain in active.values():
            drain.undrain(by)
        for drain in active.values():
            await drain.over.wait()
        # wait for intents that drain only these groups, so that their final write cannot overwrite ours
        others = {intent for group, intent in self._drain_of.items() if group not in active}
        tasks = [self._tasks[i] for i in {self._drain_of.get(g, "") for g in active} - others if i in self._tasks]
        if tasks:
            await asyncio.wait(tasks)
        return bool(active)

    def _cordoned(self, group: str) -> str:
        """Return a cordoned host of the group, or ""."""
        known = self._context.world.specs.get(group)
        nodes = [host.node for host in known[0].placement] if known else []
        return next((node for node in nodes if node in self._context.world.cordons), "")

    async def _node_spec(self) -> Stored[NodeSpec]:
        """Read this node's specification, retrying through store outages."""
        delay = RETRY_FIRST
        while True:
            try:
                kv = await self._context.store.get(self._context.keys.node_spec(self._context.node))
            except StoreError:
                await asyncio.sleep(delay)
                delay = min(RETRY_MAX, 2 * delay)
                continue
            return decode_stored(NodeSpec, kv.value if kv else encode(NodeSpec()), kv.mod_revision if kv else 0)


def deadline_of(intent: Intent) -> float:
    """Return the intent's deadline in seconds. The default is long enough to outlast a daemon restart."""
    given = intent.parameters.get("deadline_s")
    return float(given) if isinstance(given, int | float) and given > 0 else 900.0


def _stream_summary(moved: int, cut: int) -> str:
    words = []
    if cut:
        words.append(f"cut {cut} stream{'s' if cut != 1 else ''}")
    if moved:
        words.append(f"{moved} moved to other groups")
    return ", ".join(words)
