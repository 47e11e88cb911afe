"""Reports on drains, restarts and other intents: the plan, progress, and the outcome with its exit code.

The outcome goes to stdout; the plan and progress go to stderr.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Iterable, Sequence, Sized
from datetime import datetime, timedelta

from infctl.cli import io
from infctl.client.ops.drain_plan import DrainPlan
from infctl.client.ops.gateway_drain import is_gateway
from infctl.client.ops.intent_result import IntentResult, combine_statuses, node_of
from infctl.client.ops.intents import WrittenIntent, find_unresponsive, follow
from infctl.client.state.read import read_prefixes
from infctl.domain.errors import (
    Conflict,
    DeadlineExceeded,
    InfctlError,
    PartialFailure,
    StoreUnavailable,
    UsageError,
)
from infctl.domain.ids import parse_address
from infctl.domain.operations.disruption import REPLACE_FIRST, Rule
from infctl.domain.operations.drain_forecast import Forecast
from infctl.domain.operations.intents import State
from infctl.ports.store import Store
from infctl.store.gateway_workers import group_workers
from infctl.store.intent_timer import START_WITHIN
from infctl.store.keys import Keys
from infctl.store.records.intents import DrainProgress, IntentStatus
from infctl.view.describe.context import count
from infctl.view.humanize import clock, duration
from infctl.view.state.intents import is_over

REPEAT_PROGRESS_S = 10.0
DEADLINE_SLACK_S = 60.0  # after its deadline, a drain only waits for processes that survive SIGKILL
_KINDS = {"user": "user", "gpu": "gpu",
          "group": "group", "groups": "group", "g": "group", "node": "node", "nodes": "node", "no": "node",
          "pool": "pool", "pools": "pool", "p": "pool", "verdict": "verdict", "verdicts": "verdict",
          "gateway": "gateway", "gateways": "gateway", "gw": "gateway"}  # fmt: skip
_UNITS = {"d": 86400.0, "s": 1.0, "m": 60.0, "h": 3600.0}


def parse_target(word: str, *kinds: str) -> str:
    """Expand an address such as `g/x` to `group/x`. Raises UsageError unless it is one of `kinds`."""
    if "gpu" in kinds and word.startswith("gpu/"):  # only the cluster knows the ways to name a GPU
        return word
    kind, name = parse_address(word, {short: long for short, long in _KINDS.items() if long in kinds})
    return f"{kind}/{name}"


def print_progress(text: str) -> None:
    """Print a timestamped progress line."""
    io.err(f"{datetime.now().astimezone():%H:%M:%S} {io.printable(text)}")


def parse_duration(text: str, flag: str = "--deadline", *, max_days: int = 1) -> float:
    """Parse `90s`, `15m`, `1h` or a plain number into seconds. Raises UsageError."""
    has_unit = text[-1:] in _UNITS
    number = text[:-1] if has_unit else text
    unit = text[-1] if has_unit else "s"
    try:
        seconds = float(number) * _UNITS[unit]
    except ValueError:
        seconds = 0.0
    if not 0 < seconds <= max_days * _UNITS["d"]:
        longest = "24h" if max_days == 1 else f"{max_days}d"
        raise UsageError(
            f"{flag}: {text!r} is not a duration between 1s and {longest}", hint="for example 90s, 15m or 2h"
        )
    return seconds


def show_plan(plan: DrainPlan, verb: str, *, at_once: bool = False, later: bool = False) -> None:
    """Print what will happen and the latest time of each step. A step that starts `later` has no times yet."""
    now = datetime.now().astimezone()

    def time_after(seconds: float) -> str:
        return (now + timedelta(seconds=seconds)).strftime("%H:%M:%S")

    io.err(f"{verb} {plan.target}: {count(len(plan.groups), 'group')}, {count(plan.streams, 'stream')} in flight")
    replaced = {group.name for group in plan.groups if group.replaced and verb == "drain"}
    if later:
        io.err("  starts when the group before it is ready again")
    elif not at_once:
        when = "once replacements are ready" if replaced else "now"
        if plan.blocks:
            when = f"once no rule blocks the {verb}"
        io.err(
            f"  new requests stop {when}; SIGTERM by {time_after(plan.schedule.stop)}, SIGKILL at "
            f"{time_after(plan.schedule.kill)} (deadline: {duration(plan.schedule.kill)} in total)"
        )
    owners = {group.node for group in plan.groups}
    for group in plan.groups:
        waits = f"; waits for {group.waits.rule}: {group.waits.why}" if group.waits and not at_once else ""
        if group.name in replaced:
            waits += f"; {REPLACE_FIRST.why}"
        streams = f", {count(group.streams, 'stream')}" if group.serves else ""
        owner = f" on node/{group.node}" if owners - set(plan.executors[:1]) else ""
        io.err(f"  group/{group.name}{owner}: {group.state}{streams}{waits}")
        if group.forecast and not at_once and not later:
            io.err(f"    {_format_forecast(group.forecast, time_after(plan.schedule.hand_over))}")
        if group.launch_wait and verb == "restart":
            io.err(f"    streams and requests with no other group wait up to {duration(group.launch_wait)} for it")
    warn_unresponsive(plan.unresponsive, plan.executors)


def warn_blocked(plans: Iterable[DrainPlan]) -> None:
    """Print the rules that keep the drains of one command from stopping anything."""
    for block in dict.fromkeys(block for plan in plans for block in plan.blocks):
        io.err(f"warning: nothing stops while {block.rule} blocks the drain: {io.printable(block.why)}")


def show_gateway_plan(target: str, deadline: float, requests: int, ready_gateways: int) -> None:
    """`ready_gateways` counts the gateways that stay ready."""
    io.err(f"drain {target}: {count(requests, 'request')} in flight")
    io.err(f"  /ready fails now; what still arrives is served, and nothing is cut (deadline: {duration(deadline)})")
    if not ready_gateways:
        io.err("  warning: no other gateway is ready, so a load balancer has nowhere to send requests")


def _format_forecast(forecast: Forecast, hand_over: str) -> str:
    """Summarize the worst-case forecast. Each stream is counted exactly once."""
    parts = [f"{forecast.finish} will finish"] if forecast.finish else []
    if forecast.move:
        parts.append(f"{forecast.move} will migrate at {hand_over} ({forecast.replayed} tokens to recompute)")
    if forecast.cut:
        parts.append(f"{forecast.cut} may be cut off")
    return f"{', '.join(parts)}; other groups have capacity for {forecast.room}"


def warn_unresponsive(unresponsive: Iterable[str], executors: Sequence[str]) -> None:
    """Warn about daemons that must execute the intent but are not responding."""
    consequence = "nothing is done" if len(executors) == 1 else "its part is skipped"
    for node in unresponsive:
        io.err(
            f"  warning: the daemon on node/{node} is not responding; unless it accepts the request within "
            f"{duration(START_WITHIN)}, {consequence}"
        )


async def watch_intent(
    store: Store,
    keys: Keys,
    written: WrittenIntent,
    deadline: float,
    verb: str,
    undo_command: str,
    *,
    omit_notice: bool = False,
) -> None:
    """Follow an intent until it finishes and print the outcome. Raises the error that matches the exit code.

    `omit_notice` means that another intent is already being followed, so the Ctrl-C notice is omitted.
    """
    target = written.intent.target
    if not omit_notice:
        io.err(f"Ctrl-C stops watching; the {verb} continues.")
    try:
        statuses = await follow_until_closed(store, keys, written, deadline)
    except asyncio.CancelledError:
        undo = f"   Undo: {undo_command}" if undo_command else ""
        next_step = (
            f"Follow: infctl drain {target} --monitor" if verb == "drain" else f"Check: infctl describe {target}"
        )
        io.err(f"detached; the {verb} continues. {next_step}{undo}")
        raise
    _print_outcome(target, verb, combine_statuses(statuses))


async def follow_until_closed(store: Store, keys: Keys, written: WrittenIntent, deadline: float) -> list[IntentStatus]:
    """Print progress until the intent finishes, then return each executor's final status."""
    began = time.monotonic()
    latest_statuses: dict[str, IntentStatus] = {}
    printed: dict[str, str] = {}
    printed_at = leases_checked_at = began
    is_missing = False  # the gateway was not registered at the last check
    statuses = follow(store, keys, written, print_progress)
    pending: asyncio.Future[IntentStatus] | None = None
    try:
        while True:
            pending = pending or asyncio.ensure_future(anext(statuses))
            done, _ = await asyncio.wait({pending}, timeout=REPEAT_PROGRESS_S)
            now = time.monotonic()
            if done:
                status = pending.result()
                pending = None
                is_missing = False
                latest_statuses[node_of(status)] = status
                if is_over(written.intent, latest_statuses):
                    return list(latest_statuses.values())
            is_repeat_due = now - printed_at >= REPEAT_PROGRESS_S
            for progress in [progress for status in latest_statuses.values() for progress in status.groups]:
                text = _format_progress(progress)
                if (is_repeat_due and not progress.outcome) or text != printed.get(progress.group):
                    printed[progress.group] = text
                    printed_at = now
                    print_progress(text)
            if is_gateway(written.intent.target):
                for status in latest_statuses.values():
                    if is_repeat_due or status.message != printed.get(status.executor):
                        printed[status.executor] = status.message
                        printed_at = now
                        print_progress(f"{status.executor} draining: {status.message}")
                if not done:
                    overdue = now - began > deadline + DEADLINE_SLACK_S
                    is_missing = await _check_gateway(store, keys, written, was_missing=is_missing, overdue=overdue)
                continue
            silent_nodes = [node for node in written.executors if node not in latest_statuses]
            if latest_statuses and not written.intent.executors:  # a group's intent needs only one daemon's status
                silent_nodes = []
            if silent_nodes and now - leases_checked_at >= REPEAT_PROGRESS_S:
                leases_checked_at = now
                try:
                    unresponsive = await find_unresponsive(store, keys, silent_nodes)
                except StoreUnavailable:  # `follow` reports the outage; the drain continues, but its state is unknown
                    if now - began > START_WITHIN + deadline:
                        raise
                    continue
                for node in silent_nodes:
                    problem = "is not responding" if node in unresponsive else "has not accepted the request yet"
                    print_progress(f"the daemon on node/{node} {problem}")
            running = any(status.state == State.RUNNING for status in latest_statuses.values())
            if silent_nodes and not running and now - began > START_WITHIN:
                raise InfctlError(
                    f"{_no_daemon(silent_nodes, latest_statuses)} accepted the request "
                    f"within {duration(START_WITHIN)}; it has expired",
                    reason="NotTakenUp",
                    hint=f"infctl describe node/{silent_nodes[0]}",
                )
            if running and now - began > deadline + DEADLINE_SLACK_S:
                raise DeadlineExceeded(
                    "still running past its deadline", hint=f"infctl describe {written.intent.target}"
                )
    finally:
        if pending is not None:
            pending.cancel()
            await asyncio.gather(pending, return_exceptions=True)
        await _close(statuses)


async def _check_gateway(store: Store, keys: Keys, written: WrittenIntent, *, was_missing: bool, overdue: bool) -> bool:
    """Return whether the gateway is missing. Raise if it was missing before too, or if its intent is `overdue`.

    One check proves nothing, because an etcd outage can cost a live gateway its lease for a moment.
    """
    target = written.intent.target
    is_missing = False
    with contextlib.suppress(StoreUnavailable):  # `follow` reports the outage
        state = await read_prefixes(store, keys, ("gateways",))
        is_missing = written.executors[0] not in group_workers(state.gateways)
    if is_missing and was_missing:
        raise InfctlError(f"{target} has stopped or lost its lease", reason="Failed", hint="infctl get gateways")
    if overdue:
        raise DeadlineExceeded(f"{target} has not reported by the deadline", hint=f"infctl describe {target}")
    return is_missing


def _no_daemon(silent_nodes: Sequence[str], statuses: Sized) -> str:
    return f"no daemon on {', '.join(f'node/{node}' for node in silent_nodes)}" if statuses else "no daemon"


async def _close(statuses: AsyncIterator[IntentStatus]) -> None:
    with contextlib.suppress(Exception):
        await statuses.aclose()  # type: ignore[attr-defined]


def _format_progress(progress: DrainProgress) -> str:
    now = datetime.now().astimezone()
    if progress.outcome:
        return f"group/{progress.group}: {progress.outcome}{f' ({progress.message})' if progress.message else ''}"
    streams = count(progress.streams, "stream")
    if progress.streams and progress.oldest_at_ms:
        oldest = max(0.0, time.time() - progress.oldest_at_ms / 1000.0)
        streams += f" left (oldest {duration(oldest)}, {progress.tokens} tokens)"
    parts = [f"group/{progress.group} {progress.stage}: {streams}"]
    if progress.waits_for:
        parts.append(f"waiting for {progress.waits_for}")
    if progress.next:
        parts.append(f"{progress.next} at {clock(progress.next_at, now).partition('.')[0]}")
    return "; ".join(parts)


def _print_outcome(target: str, verb: str, status: IntentResult) -> None:
    """Print the outcome, or raise the error whose exit code matches it."""
    message = f" ({status.message})" if status.message else ""
    if status.outcome == "unchanged":
        io.out(f"{target} {status.message}")
        return
    if status.state == State.EXPIRED:
        problem = f"{target}: the {verb} expired: {status.message}"
        raise Conflict(problem, reason="Expired", hint="check the current state and run the command again")
    if status.outcome == "refused":
        raise Conflict(f"{target}: {status.message}", reason="Refused")
    if status.outcome == "timeout":
        problem = (
            f"{target} still had {status.message} at the deadline; it keeps serving them, and /ready keeps failing"
        )
        raise DeadlineExceeded(problem, hint=f"check the load balancer, or wait: infctl wait {target} --for drained")
    if status.state == State.FAILED:
        error_type = Conflict if status.guarded else InfctlError
        hint = "wait for another group, or pass --allow-below-min" if status.guarded else f"infctl describe {target}"
        if Rule.BUDGET in status.message:
            hint = "apply the pool with a higher spec.budgets.disruptions, or wait for its other drains"
        problem = f"{target}: the {verb} failed: {status.message}"
        raise error_type(problem, reason="Guarded" if status.guarded else "Failed", hint=hint)
    io.out(f"{target} {status.outcome}{message}")
    if status.outcome == "undrained" and verb != "undrain":
        io.flush()
        raise InfctlError(f"the {verb} was cancelled by an undrain", reason="Undrained")
    if status.cut:
        io.flush()
        raise PartialFailure(
            f"{count(status.cut, 'stream')} {'was' if status.cut == 1 else 'were'} cut off",
            reason="StreamsCut",
            hint="use a longer --deadline, or keep another group of the pool ready to take the streams",
        )
