"""Injects individual faults: signals (checked against process start times), client commands and intents."""

import asyncio
import contextlib
import resource
import signal
from dataclasses import dataclass
from pathlib import Path

from infctl.client.connect import actor
from infctl.client.drill.child_process import ChildProcess
from infctl.client.drill.endpoints import EndpointWatcher
from infctl.client.drill.kv_store import take_away
from infctl.client.drill.replicas import pause, roll_out
from infctl.client.local.paired import cut_transfers, transfers_cut
from infctl.client.local.plan import Layout
from infctl.client.local.processes import ProcessRecord, boot_id, send
from infctl.client.local.wires import cut
from infctl.client.ops.intents import WrittenIntent, follow, write_intent
from infctl.client.state.read import read_prefixes
from infctl.domain.drill.daemon_fault import DaemonFault
from infctl.domain.drill.model import Act, Part
from infctl.domain.drill.plan import Hit, Process
from infctl.domain.errors import Conflict, DeadlineExceeded, InfctlError
from infctl.domain.operations.intents import IntentKind, State
from infctl.ports.store import Store
from infctl.store.codec import decode
from infctl.store.intent_timer import with_timer
from infctl.store.keys import Keys
from infctl.store.notifications import put_intents
from infctl.store.records.cluster import Generation
from infctl.store.records.intents import Intent
from infctl.store.stamp import intent_id, now_text
from infctl.view.state.contexts import measure_contexts

RESTART_S = 180.0  # time for one group's streams and conversations to finish or move
BEGIN_S = 10.0  # the intent expires if the daemon has not started by then
SLACK_S = 20.0
TRANSFER_S = 60.0  # wait for a transfer to be held, and then for its request to go elsewhere


@dataclass(frozen=True, slots=True)
class FaultContext:
    """What a fault may need besides its target."""

    store: Store
    keys: Keys
    load_generator: ChildProcess
    endpoints: EndpointWatcher
    folder: Path | None
    reason: str


async def inject_fault(hit: Hit, context: FaultContext) -> str:
    """Inject the fault and return evidence of it. Raises Conflict if the target is gone, or InfctlError."""
    if hit.order is not None:
        return await inject_by_daemon(context.store, context.keys, hit.order, context.reason)
    if hit.source and context.folder:
        return await _inject_during_transfer(hit, context, Layout(context.folder))
    blocked = await cut(context.folder, hit.lines, hit.ways) if hit.lines and context.folder else 0
    match hit.fault.act:
        case Act.RESTART if hit.pool:
            return await roll_out(context.store, context.keys, hit.pool, context.reason)
        case Act.FREEZE if hit.pool:
            return await pause(context.store, context.keys, hit.pool, hit.fault.lasts, context.reason)
        case Act.CUT if hit.processes:
            await _signal(hit, signal.SIGSTOP, "T", "stopped")
            return f"{len(hit.processes)} processes stopped and {blocked} connections blocked"
        case Act.CUT:
            return f"{blocked} connection{'' if blocked == 1 else 's'} blocked" if blocked else ""
        case Act.KILL if hit.fault.part is Part.KV_STORE and context.folder:
            return await take_away(Layout(context.folder), context.keys.cluster)
        case Act.KILL:
            return await _signal(hit, signal.SIGKILL, "ZX", "killed")
        case Act.FREEZE:
            return await _signal(hit, signal.SIGSTOP, "T", "stopped")
        case Act.BURST if hit.fault.part is Part.CONVERSATIONS:
            return await _overfill_caches(hit, context)
        case Act.LEAVE | Act.BURST:
            context.load_generator.send(do=str(hit.fault.act), count=hit.fault.count)
        case Act.FULL_DISK:
            for process in hit.processes:
                _, hard = resource.prlimit(process.pid, resource.RLIMIT_FSIZE)
                resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (0, hard))
            return "its files cannot grow"
        case Act.RESTART:
            for group in hit.groups:
                await _restart(group, context)
    return f"{hit.fault.act} done"


async def _overfill_caches(hit: Hit, context: FaultContext) -> str:
    """Add conversations, and let them run for the fault's duration. Return how full the gateways found the caches."""
    context.load_generator.send(do="converse", percent=hit.fault.count)
    await asyncio.sleep(hit.fault.lasts)
    snapshot = await read_prefixes(context.store, context.keys, ("endpoints", "gateways"))
    use = measure_contexts(snapshot, snapshot.endpoints.values())
    return f"live contexts need {use.ratio:.0%} of the caches" if use.tokens > use.cache_tokens > 0 else ""


async def _inject_during_transfer(hit: Hit, context: FaultContext, layout: Layout) -> str:
    """Hold the source's transfers halfway. Then kill it, or wait for a request to leave it; "" if neither happened."""
    earlier = await _streams_moved_from(context, hit.source)
    cut_transfers(layout, hit.source)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(TRANSFER_S):
            while not transfers_cut(layout, hit.source):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            if hit.processes:
                return f"{await _signal(hit, signal.SIGKILL, 'ZX', 'killed')} halfway through a transfer"
            while not (moved := await _streams_moved_from(context, hit.source) - earlier):  # noqa: ASYNC110
                await asyncio.sleep(0.25)
            return f"stream/{min(moved)} stalled halfway and went on through another pair"
    if hit.processes:  # the drill waits for its replacement
        await _signal(hit, signal.SIGKILL, "ZX", "killed")
    return ""


async def _streams_moved_from(context: FaultContext, source: str) -> set[str]:
    """Return the streams that have migrated and got their KV from another prefill group."""
    streams = (await read_prefixes(context.store, context.keys, ("streams",))).streams.values()
    moved = (record for record in streams if record.state in ("DECODING", "COMPLETED") and record.migrations)
    return {record.stream for record in moved if record.transfer and record.transfer.group != source}


async def _signal(hit: Hit, number: signal.Signals, states: str, outcome: str) -> str:
    """Send the signal and wait until all processes are in one of `states`."""
    signalled = [send(_to_record(process), number) for process in hit.processes]  # a list, so that all are signalled
    if not any(signalled):
        raise Conflict(f"{hit.what} exited before the fault was injected", reason="DrillRefused", hint="run it again")
    for _ in range(100):
        count = sum(_read_process_state(process.pid) in states for process in hit.processes)
        if count == len(hit.processes):
            return f"{count} process{'' if count == 1 else 'es'} {outcome}"
        await asyncio.sleep(0.05)
    raise InfctlError(f"{hit.what}: signal {number.name} had no effect", reason="DrillFailed")


def _read_process_state(pid: int) -> str:
    """Return the process's state letter, or X if it is gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError, IndexError:
        return "X"


def _to_record(process: Process) -> ProcessRecord:
    return ProcessRecord(process.title, process.pid, process.start, boot_id())


async def _restart(group: str, context: FaultContext) -> None:
    """Restart the group as `infctl restart` does, and wait until it serves again."""
    old_launch = context.endpoints.launches.get(group, "")
    parameters = {"deadline_s": RESTART_S, "below_min": False, "now": False}
    written = await write_intent(
        context.store, context.keys, IntentKind.RESTART, f"group/{group}", reason="drill", parameters=parameters
    )
    async with asyncio.timeout(2 * RESTART_S):
        async for status in follow(context.store, context.keys, written):
            if status.state in (State.FAILED, State.EXPIRED):
                raise InfctlError(f"group/{group} was not restarted: {status.message}", reason="DrillFailed")
        await context.endpoints.until(lambda: context.endpoints.launches.get(group, old_launch) != old_launch)


async def inject_by_daemon(store: Store, keys: Keys, order: DaemonFault, reason: str) -> str:
    """Have a daemon inject the fault, wait until it is reverted and return the daemon's message. Raises InfctlError.

    A cancelled caller also waits. The daemon reverts the fault by itself even if the caller dies.
    """
    kind, _, name = order.target.partition("/")
    kv = await store.get(keys.group_generation(name)) if kind == "group" else None
    intent = Intent(
        intent=intent_id(),
        kind=str(IntentKind.DRILL),
        target=order.target,
        generation=decode(Generation, kv.value).generation if kv else 0,
        actor=actor(),
        reason=reason,
        at=now_text(),
        executors=[order.node] if kind == "gpu" else [],
        parameters=order.parameters(),
    )
    intent = await with_timer(store, intent, BEGIN_S)
    revision = await put_intents(store, keys, [intent], [order.node])
    reverted = asyncio.ensure_future(
        _wait_until_reverted(store, keys, WrittenIntent(intent, (order.node,), revision), order.seconds)
    )
    try:
        return await asyncio.shield(reverted)
    except asyncio.CancelledError:
        await asyncio.wait({reverted})
        raise


async def _wait_until_reverted(store: Store, keys: Keys, written: WrittenIntent, duration: float) -> str:
    try:
        async with asyncio.timeout(BEGIN_S + duration + SLACK_S):
            async for status in follow(store, keys, written):
                if status.state == State.DONE:
                    return status.message
                if status.state in (State.FAILED, State.EXPIRED):
                    raise InfctlError(f"the daemon did not inject the fault: {status.message}", reason="DrillFailed")
    except TimeoutError:
        pass
    raise DeadlineExceeded(f"the daemon did not confirm that the fault on {written.intent.target} was reverted")
