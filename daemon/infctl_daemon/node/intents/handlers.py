"""Handlers for the drain, restart, undrain and clear intents.

Invariants: a group has at most one drain at a time; its hold is written when the drain starts and removed when the
drain fails or is undone; each status change is in one transaction with its effects.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Mapping

import msgspec

from infctl.domain.backoff import backoff
from infctl.domain.errors import StoreError
from infctl.domain.operations.drain import DrainSchedule, Result
from infctl.domain.operations.intents import State
from infctl.ports.store import Compare, Delete, Op, Put
from infctl.store.codec import BadRecord, Stored, decode_stored, encode
from infctl.store.records.cluster import NodeSpec
from infctl.store.records.controller import CONTROLLER
from infctl.store.records.intents import Hold, Intent, IntentStatus
from infctl.store.stamp import now_ms, now_text, text_of
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.groups.group_loop import GroupLoop
from infctl_daemon.node.intents.disruption_budget import DisruptionBudget
from infctl_daemon.node.intents.drain_view import ClusterDrainView
from infctl_daemon.node.intents.drains import DrainRequest, GroupDrain, progress_of
from infctl_daemon.node.intents.status import RETRY_FIRST, RETRY_MAX, IntentEntry
from infctl_daemon.runtime.tasks import cancel_and_wait

MIN_PROGRESS_INTERVAL = 0.5  # minimum seconds between progress writes
MAX_PROGRESS_INTERVAL = 5.0  # what a relaunch waits for, such as a download, changes without a step of the drain


class IntentRefused(Exception):
    """The intent cannot be carried out; the message says why."""


class IntentHandlers:
    """`tasks` holds the running intents by name."""

    def __init__(
        self,
        context: NodeContext,
        loop_of: Callable[[str], GroupLoop | None],
        release_group: Callable[[str], None],
        budget: DisruptionBudget,
        tasks: Mapping[str, asyncio.Task[None]],
    ) -> None:
        self._context = context
        self._loop_of = loop_of
        self._release_group = release_group
        self._budget = budget
        self._tasks = tasks
        self.view = ClusterDrainView(context.store, context.keys, context.log)
        self._drains: dict[str, GroupDrain] = {}
        self._drain_of: dict[str, str] = {}  # group → the intent that drains it

    def groups_on(self, node: str) -> list[str]:
        """Return this node's groups that are placed on, running on or held by a drain of `node`."""
        cluster = self._context.cluster
        groups = []
        for group, (spec, _) in sorted(cluster.specs.items()):
            loop = self._loop_of(group)
            hold = cluster.holds.get(group)
            hosts = {host.node for host in spec.placement}
            if loop is not None and loop.processes_left and loop.executor.launch is not None:
                hosts |= {host.node for host in loop.executor.launch.spec.placement}
            if node in hosts or (hold is not None and hold.by == f"node/{node}"):
                groups.append(group)
        return groups

    def groups_on_gpu(self, intent: Intent) -> list[str]:
        """Return this node's groups among those that the drain of a GPU lists. Their names may have been reused."""
        listed = intent.parameters.get("groups", {}).items()
        specs = self._context.cluster.specs
        return [group for group, created_at in listed if group in specs and specs[group][0].created_at == created_at]

    def may_lift_hold(self, group: str, intent: Intent) -> bool:
        """Check that this daemon may lift the hold: as owner, or as the target if the owner is not an executor."""
        owner = self._context.cluster.owners.get(group, "")
        if owner == self._context.node:
            return True
        return intent.target == f"node/{self._context.node}" and owner not in intent.executors

    async def clear(self, entry: IntentEntry) -> None:
        """Close a GPU's findings for an operator. Raises IntentRefused."""
        intent = entry.intent
        pci = str(intent.parameters.get("pci") or "")
        finding = str(intent.parameters.get("finding") or "")
        if refusal := self._context.gpus.clear(pci, finding, intent.actor, intent.reason):
            raise IntentRefused(refusal)
        await self.close(entry, State.DONE, "cleared", finding or "all findings")

    async def close(
        self, entry: IntentEntry, state: State, outcome: str, message: str, ops: list[Op] | None = None
    ) -> None:
        intent = entry.intent
        await entry.close(entry.next_status(state, outcome=outcome, message=message), ops or [])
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
        holds = context.cluster.holds
        to_drain = []
        controller_drains = self._controller_drains(groups) if not by.startswith("group/") else {}
        for group in groups:
            hold = holds.get(group)
            if group in controller_drains:
                continue
            if resumed and (hold is None or hold.intent != intent.intent):
                continue  # undrained in the meantime
            self._refuse_if_reserved(group)
            if hold is not None and hold.intent != intent.intent:
                if by.startswith("group/"):
                    await self.close(entry, State.DONE, "unchanged", f"already {hold.state} by {hold.actor}")
                    return
                continue  # held by another intent
            to_drain.append(group)
        hold_of = {
            group: Hold(group=group, intent=intent.intent, by=by, state="draining", actor=intent.actor,
                        reason=intent.reason, at=now_text())
            for group in to_drain
        }  # fmt: skip
        effects: list[Op] = [Put(keys.group_hold(group), encode(hold)) for group, hold in hold_of.items()]
        compares: list[Compare] = []
        if not resumed and by == f"node/{context.node}":
            stored = await self._read_node_spec()
            spec = msgspec.structs.replace(
                stored.record, cordoned=True, drain=intent.intent, actor=intent.actor, reason=intent.reason
            )
            effects.append(Put(keys.node_spec(context.node), stored.encode(spec)))
            compares.append(Compare.unchanged(keys.node_spec(context.node), stored.mod_revision))
        with self._reserve(to_drain, intent):
            status = await self.begin(entry, effects, compares, resumed)
            for group, hold in hold_of.items():
                holds.setdefault(group, hold)  # do not wait for the watch
            drains = await self._run_drains(entry, status, to_drain, resumed=resumed)
        if not by.startswith("group/"):  # a node or GPU is not drained before the controller's drains on it have ended
            controller_drains |= self._controller_drains(groups)
            intents = [drain.intent for drain in controller_drains.values()]
            if tasks := [self._tasks[name] for name in intents if name in self._tasks]:
                await asyncio.wait(tasks)
            drains = controller_drains | drains
        ops: list[Op] = []
        for group in to_drain:
            if (latest_hold := holds.get(group)) is None or latest_hold.intent != intent.intent:
                continue  # undrained while other groups were still draining
            is_deleted = group not in self._context.cluster.specs
            if is_deleted or (group in drains and drains[group].state.result is not Result.DRAINED):
                ops.append(Delete(keys.group_hold(group)))
                continue
            hold = msgspec.structs.replace(hold_of[group], state="drained", at=now_text())
            ops.append(Put(keys.group_hold(group), encode(hold)))
        is_shared = by == f"node/{context.node}" and len(intent.executors) > 1
        is_only_cordon = is_shared and not to_drain and not controller_drains  # the groups' owners drain them
        await self._close_with_results(entry, drains, "cordoned" if is_only_cordon else "drained", ops)

    def _controller_drains(self, groups: list[str]) -> dict[str, GroupDrain]:
        """Return the controller's running drains of these groups."""
        holds = self._context.cluster.holds
        return {
            group: self._drains[group]
            for group in groups
            if group in self._drains and group in holds and holds[group].actor == CONTROLLER
        }

    async def restart(self, entry: IntentEntry, group: str, resumed: bool) -> None:
        context = self._context
        self._refuse_if_reserved(group)
        if (hold := context.cluster.holds.get(group)) is not None:
            raise IntentRefused(f"group/{group} is {hold.state} by {hold.actor}: undrain it first")
        if cordoned := self._find_cordon(group):
            raise IntentRefused(f"{cordoned} is cordoned, so the group would not start again")
        launch = ""
        with self._reserve([group], entry.intent):
            if (loop := self._loop_of(group)) is not None:
                await loop.caught_up()
                launch = loop.state.launch
            status = await self.begin(entry, [], [], resumed, launch=launch)
            drains = await self._run_drains(entry, status, [group], restart=True, resumed=resumed)
        await self._close_with_results(entry, drains, "restarted", [])

    @contextlib.contextmanager
    def _reserve(self, groups: list[str], intent: Intent) -> Iterator[None]:
        """Keep other intents off the groups. Afterwards, those without a hold run again. Raises IntentRefused."""
        for group in groups:
            self._refuse_if_reserved(group)
        self._drain_of |= dict.fromkeys(groups, intent.intent)
        try:
            yield
        finally:
            for group in groups:
                del self._drain_of[group]
                self._release_group(group)

    def _refuse_if_reserved(self, group: str) -> None:
        if (other_intent := self._drain_of.get(group)) is not None:
            raise IntentRefused(f"group/{group} is being drained or restarted by intent {other_intent}")

    async def begin(
        self, entry: IntentEntry, effects: list[Op], compares: list[Compare], resumed: bool, launch: str | None = None
    ) -> IntentStatus:
        """Mark the intent running, together with `effects`. Raises IntentRefused on a conflicting write."""
        if resumed and entry.status is not None:
            return entry.status
        began = now_ms()
        status = entry.next_status(
            State.RUNNING,
            began_at=text_of(began),
            began_ms=began,
            launch=launch,
            deadline_at=text_of(began + deadline_of(entry.intent) * 1000.0),
        )
        delays = backoff(RETRY_FIRST, RETRY_MAX)
        while True:
            try:
                if await entry.write(status, effects, compares):
                    return status
                raise IntentRefused("conflict with a concurrent change; try again")
            except StoreError:
                await asyncio.sleep(next(delays))

    async def _run_drains(
        self, entry: IntentEntry, status: IntentStatus, groups: list[str], *, restart: bool = False, resumed: bool
    ) -> dict[str, GroupDrain]:
        """Drain the groups concurrently, within the disruption budget, and report progress in the status."""
        intent = entry.intent
        specs = self._context.cluster.specs
        began = asyncio.get_running_loop().time() - max(0.0, now_ms() - status.began_ms) / 1000.0
        progressed = asyncio.Event()
        drains: dict[str, GroupDrain] = {}
        loops = {group: loop for group in groups if (loop := self._loop_of(group)) is not None and group in specs}
        # the command lists those of other nodes too, but it cannot know the ones that have started since
        launches = frozenset(intent.parameters.get("launches", ())) | {loop.state.launch for loop in loops.values()}
        for group, loop in loops.items():
            timers = specs[group][0].drain
            request = DrainRequest(
                intent.intent,
                began=began,
                schedule=DrainSchedule.of(deadline_of(intent), timers.hand_over, timers.kill_grace),
                restart=restart,
                at_once=bool(intent.parameters.get("now")),
                below_min=bool(intent.parameters.get("below_min")),
                is_faulty=bool(intent.parameters.get("faulty")),
                resumed=resumed,
                old_launch=status.launch,
                replace_first=bool(specs[group][0].template_hash) and not intent.target.startswith("group/"),
                beside=launches - {loop.state.launch, ""},
            )
            drains[group] = GroupDrain(
                self._context, loop, request, self.view, self._budget, progressed.set, self._release_group
            )
        self._drains |= drains
        reporter = asyncio.get_running_loop().create_task(self._report_progress(entry, drains, progressed))
        try:
            async with asyncio.TaskGroup() as tasks:
                for drain in drains.values():
                    tasks.create_task(drain.run())
        finally:
            await cancel_and_wait(reporter)
            for group in drains:
                self._drains.pop(group, None)
        return drains

    async def _report_progress(
        self, entry: IntentEntry, drains: dict[str, GroupDrain], progressed: asyncio.Event
    ) -> None:
        """Write progress whenever it changes, at most every `MIN_PROGRESS_INTERVAL` seconds."""
        reported = None
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(MAX_PROGRESS_INTERVAL):
                    await progressed.wait()
            progressed.clear()
            progress = [progress_of(drain, self._context) for drain in drains.values()]
            if progress != reported:
                try:
                    await entry.write(entry.next_status(State.RUNNING, groups=progress))
                    reported = progress
                except StoreError, BadRecord:
                    progressed.set()
            await asyncio.sleep(MIN_PROGRESS_INTERVAL)

    async def _close_with_results(
        self, entry: IntentEntry, drains: dict[str, GroupDrain], success: str, ops: list[Op]
    ) -> None:
        results = {group: drain.state.result for group, drain in drains.items()}
        cut = sum(drain.cut for drain in drains.values())
        moved = sum(drain.moved for drain in drains.values())
        outcome = success
        for worse in (Result.UNDRAINED, Result.FAILED):
            if worse in results.values():
                outcome = str(worse)
        state = State.FAILED if outcome == Result.FAILED else State.DONE
        reasons = [
            f"{group}: {drain.state.why}" if len(drains) > 1 else drain.state.why
            for group, drain in drains.items()
            if drain.state.why
        ]
        message = "; ".join(filter(None, [_stream_summary(moved, cut), *reasons]))
        progress = [progress_of(drain, self._context) for drain in drains.values()]
        await entry.close(
            entry.next_status(state, outcome=outcome, message=message, moved=moved, cut=cut, groups=progress), ops
        )
        intent = entry.intent
        self._context.events.emit(
            f"{intent.kind}.{state}", intent.target, reason=outcome, intent=intent.intent,
            message=f"{outcome} for {intent.actor}{f' ({message})' if message else ''}",
        )  # fmt: skip

    # undrain
    async def undrain_group(self, entry: IntentEntry, group: str) -> None:
        active = await self._cancel_drains([group], entry.intent.actor)
        keys = self._context.keys
        cluster = self._context.cluster
        if not active and group not in cluster.holds:
            await self.close(entry, State.DONE, "unchanged", "is not drained")
            return
        cordoned = self._find_cordon(group)
        message = f"{cordoned} is cordoned; the group starts once it is uncordoned" if cordoned else ""
        await self.close(entry, State.DONE, "undrained", message, [Delete(keys.group_hold(group))])
        cluster.holds.pop(group, None)
        self._release_group(group)

    async def undrain_all(self, entry: IntentEntry, by: str) -> None:
        """Lift the holds of the drain of a node or GPU. A node's own daemon uncordons it in the same transaction."""
        keys = self._context.keys
        context = self._context
        intent = entry.intent

        def list_held_groups() -> list[str]:
            held = [group for group, hold in context.cluster.holds.items() if hold.by == by]
            return sorted(group for group in held if self.may_lift_hold(group, intent))

        await self._cancel_drains(list_held_groups(), intent.actor)
        groups = list_held_groups()
        message = ""
        if groups:
            message = "1 group starts again" if len(groups) == 1 else f"{len(groups)} groups start again"
        if by != f"node/{context.node}":
            ops: list[Op] = [Delete(keys.group_hold(group)) for group in groups]
            outcome = ("undrained", message) if groups or by.startswith("gpu/") else ("unchanged", "is not drained")
            await self.close(entry, State.DONE, *outcome, ops)
            return
        for _ in range(5):
            stored = await self._read_node_spec()
            if not stored.record.cordoned and not groups:
                await self.close(entry, State.DONE, "unchanged", "is not drained")
                return
            spec = msgspec.structs.replace(
                stored.record, cordoned=False, drain="", actor=intent.actor, reason=intent.reason
            )
            ops = [Delete(keys.group_hold(group)) for group in groups]
            ops.append(Put(keys.node_spec(context.node), stored.encode(spec)))
            status = entry.next_status(State.DONE, outcome="undrained", message=message)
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
            await drain.finished.wait()
        # wait for intents that drain only these groups, so that their final write cannot overwrite ours
        others = {intent for group, intent in self._drain_of.items() if group not in active}
        cancelled = {self._drain_of.get(group, "") for group in active} - others
        tasks = [self._tasks[intent] for intent in cancelled if intent in self._tasks]
        if tasks:
            await asyncio.wait(tasks)
        return bool(active)

    def _find_cordon(self, group: str) -> str:
        """Return the address of a cordoned node or GPU of the group, or ""."""
        spec_entry = self._context.cluster.specs.get(group)
        return self._context.cluster.find_cordon(spec_entry[0]) if spec_entry else ""

    async def _read_node_spec(self) -> Stored[NodeSpec]:
        """Read this node's specification, retrying through store outages."""
        delays = backoff(RETRY_FIRST, RETRY_MAX)
        while True:
            try:
                kv = await self._context.store.get(self._context.keys.node_spec(self._context.node))
            except StoreError:
                await asyncio.sleep(next(delays))
                continue
            return decode_stored(NodeSpec, kv.value if kv else encode(NodeSpec()), kv.mod_revision if kv else 0)


def deadline_of(intent: Intent) -> float:
    """Return the intent's deadline in seconds. The default is long enough to outlast a daemon restart."""
    seconds = intent.parameters.get("deadline_s")
    return float(seconds) if isinstance(seconds, int | float) and seconds > 0 else 900.0


def _stream_summary(moved: int, cut: int) -> str:
    phrases = []
    if cut:
        phrases.append(f"cut {cut} stream{'s' if cut != 1 else ''}")
    if moved:
        phrases.append(f"{moved} moved to other groups")
    return ", ".join(phrases)
