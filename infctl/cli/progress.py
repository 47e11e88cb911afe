"""Reports on drains, restarts and other intents: the plan, progress, and the outcome with its exit code.

The outcome goes to stdout; the plan and progress go to stderr.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Iterable, Sequence, Sized
from datetime import datetime, timedelta

from infctl.cli import io
from infctl.client.ops.drain_plan import DrainPlan
from infctl.client.ops.gateway_drain import is_gateway
from infctl.client.ops.intent_result import IntentResult, ended, node_of
from infctl.client.ops.intents import WrittenIntent, follow, unheard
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
from infctl.store.intent_records import DrainProgress, IntentStatus
from infctl.store.intent_timer import START_WITHIN
from infctl.store.keys import Keys
from infctl.view.humanize import clock, duration
from infctl.view.state.drains import is_over

SAY_AGAIN = 10.0
SLACK = 60.0  # after its deadline, a drain only waits for processes that survive SIGKILL
_KINDS = {"group": "group", "groups": "group", "g": "group", "node": "node", "nodes": "node", "no": "node",
          "pool": "pool", "pools": "pool", "p": "pool",
          "gateway": "gateway", "gateways": "gateway", "gw": "gateway"}  # fmt: skip
_UNITS = {"s": 1.0, "m": 60.0, "h": 3600.0}


def target_of(word: str, *kinds: str) -> str:
    """Expand an address such as `g/x` to `group/x`. Raises UsageError unless it is one of `kinds`."""
    kind, name = parse_address(word, {short: long for short, long in _KINDS.items() if long in kinds})
    return f"{kind}/{name}"


def print_progress(text: str) -> None:
    """Print a timestamped progress line."""
    io.err(f"{datetime.now().astimezone():%H:%M:%S} {io.printable(text)}")


def seconds_of(text: str, flag: str = "--deadline") -> float:
    """Parse `90s`, `15m`, `1h` or a plain number into seconds. Raises UsageError."""
    number, unit = (text[:-1], text[-1]) if text and text[-1] in _UNITS else (text, "s")
    try:
        found = float(number) * _UNITS[unit]
    except ValueError:
        found = 0.0
    if not 0 < found <= 86400.0:
        raise UsageError(f"{flag}: {text!r} is not a duration between 1s and 24h", hint="for example 90s, 15m or 2h")
    return found


def show_plan(plan: DrainPlan, verb: str, *, at_once: bool = False, later: bool = False) -> None:
    """Print what will happen and the latest time of each step. A step that starts `later` has no times yet."""
    now = datetime.now().astimezone()

    def at(seconds: float) -> str:
        return (now + timedelta(seconds=seconds)).strftime("%H:%M:%S")

    io.err(f"{verb} {plan.target}: {_count(len(plan.groups), 'group')}, {_count(plan.streams, 'stream')} in flight")
    replaced = {group.name for group in plan.groups if group.replaced and verb == "drain"}
    if later:
        io.err("  starts when the group before it is ready again")
    elif not at_once:
        when = "once replacements are ready" if replaced else "now"
        io.err(
            f"  new requests stop {when}; SIGTERM by {at(plan.instants.stop)}, SIGKILL at "
            f"{at(plan.instants.kill)} (deadline: {duration(plan.instants.kill)} in total)"
        )
    owners = {group.node for group in plan.groups}
    for group in plan.groups:
        waits = f"; waits for {group.waits.rule}: {group.waits.why}" if group.waits and not at_once else ""
        if group.name in replaced:
            waits = f"; {REPLACE_FIRST.why}"
        streams = f", {_count(group.streams, 'stream')}" if group.serves else ""
        owner = f" on node/{group.node}" if owners - {plan.executors[0]} else ""
        io.err(f"  group/{group.name}{owner}: {group.state}{streams}{waits}")
        if group.fate and not at_once and not later:
            io.err(f"    {_fate(group.fate, at(plan.instants.hand_over))}")
        if group.launch_wait and verb == "restart":
            io.err(f"    streams and requests with no other group wait up to {duration(group.launch_wait)} for it")
    warn_unresponsive(plan.unheard, plan.executors)


def show_gateway_plan(target: str, deadline: float, requests: int, others: int) -> None:
    """`others` counts the gateways that stay ready."""
    io.err(f"drain {target}: {_count(requests, 'request')} in flight")
    io.err(f"  /ready fails now; what still arrives is served, and nothing is cut (deadline: {duration(deadline)})")
    if not others:
        io.err("  warning: no other gateway is ready, so a load balancer has nowhere to send requests")


def _fate(fate: Forecast, hand_over: str) -> str:
    """Summarize the worst-case forecast. Each stream is counted exactly once."""
    parts = [f"{fate.finish} will finish"] if fate.finish else []
    if fate.move:
        parts.append(f"{fate.move} will migrate at {hand_over} ({fate.replayed} tokens to recompute)")
    if fate.cut:
        parts.append(f"{fate.cut} may be cut off")
    return f"{', '.join(parts)}; other groups have capacity for {fate.room}"


def warn_unresponsive(unheard: Iterable[str], executors: Sequence[str]) -> None:
    """Warn about daemons that must execute the intent but are not responding."""
    then = "nothing is done" if len(executors) == 1 else "its part is skipped"
    for node in unheard:
        io.err(
            f"  warning: the daemon on node/{node} is not responding; unless it accepts the request within "
            f"{duration(START_WITHIN)}, {then}"
        )


async def watch_it(
    store: Store, keys: Keys, written: WrittenIntent, deadline: float, verb: str, back: str, *, others: bool = False
) -> None:
    """Follow an intent until it finishes and print the outcome. Raises the error that matches the exit code.

    `others` means that another intent is already being followed, so the Ctrl-C notice is omitted.
    """
    target = written.intent.target
    if not others:
        io.err(f"Ctrl-C stops watching; the {verb} continues.")
    try:
        statuses = await _until_closed(store, keys, written, deadline)
    except asyncio.CancelledError:
        undo = f"   Undo: {back}" if back else ""
        again = f"Follow: infctl drain {target} --monitor" if verb == "drain" else f"Check: infctl describe {target}"
        io.err(f"detached; the {verb} continues. {again}{undo}")
        raise
    _print_outcome(target, verb, ended(statuses))


async def _until_closed(store: Store, keys: Keys, written: WrittenIntent, deadline: float) -> list[IntentStatus]:
    """Print progress until the intent finishes, then return each executor's final status."""
    began = time.monotonic()
    last: dict[str, IntentStatus] = {}
    said: dict[str, str] = {}
    said_at = asked_at = began
    statuses = follow(store, keys, written, print_progress)
    pending: asyncio.Future[IntentStatus] | None = None
    try:
        while True:
            pending = pending or asyncio.ensure_future(anext(statuses))
            done, _ = await asyncio.wait({pending}, timeout=SAY_AGAIN)
            now = time.monotonic()
            if done:
                status = pending.result()
                pending = None
                last[node_of(status)] = status
                if is_over(written.intent, last):
                    return list(last.values())
            due = now - said_at >= SAY_AGAIN
            for line in [line for status in last.values() for line in status.groups]:
                text = _progress(line)
                if (due and not line.outcome) or text != said.get(line.group):
                    said[line.group] = text
                    said_at = now
                    print_progress(text)
            if is_gateway(written.intent.target):
                for status in last.values():
                    if due or status.message != said.get(status.executor):
                        said[status.executor] = status.message
                        said_at = now
                        print_progress(f"{status.executor} draining: {status.message}")
                if not done:
                    await _check_gateway(store, keys, written, overdue=now - began > deadline + SLACK)
                continue
            silent = [] if not written.intent.executors and last else [n for n in written.executors if n not in last]
            if silent and now - asked_at >= SAY_AGAIN:
                asked_at = now
                try:
                    away = await unheard(store, keys, silent)
                except StoreUnavailable:  # `follow` reports the outage; the drain continues, but its state is unknown
                    if now - began > START_WITHIN + deadline:
                        raise
                    continue
                for node in silent:
                    why = "is not responding" if node in away else "has not accepted the request yet"
                    print_progress(f"the daemon on node/{node} {why}")
            running = any(status.state == State.RUNNING for status in last.values())
            if silent and not running and now - began > START_WITHIN:
                raise InfctlError(
                    f"{_no_daemon(silent, last)} accepted the request within {duration(START_WITHIN)}; it has expired",
                    reason="NotTakenUp",
                    hint=f"infctl describe node/{silent[0]}",
                )
            if running and now - began > deadline + SLACK:
                raise DeadlineExceeded(
                    "still running past its deadline", hint=f"infctl describe {written.intent.target}"
                )
    finally:
        if pending is not None:
            pending.cancel()
            await asyncio.gather(pending, return_exceptions=True)
        await _close(statuses)


async def _check_gateway(store: Store, keys: Keys, written: WrittenIntent, *, overdue: bool) -> None:
    """Raise if the gateway has stopped, or if its intent is `overdue`."""
    target = written.intent.target
    with contextlib.suppress(StoreUnavailable):  # `follow` reports the outage
        if written.executors[0] not in group_workers((await read_prefixes(store, keys, ("gateways",))).gateways):
            raise InfctlError(f"{target} has stopped or lost its lease", reason="Failed", hint="infctl get gateways")
    if overdue:
        raise DeadlineExceeded(f"{target} has not reported by the deadline", hint=f"infctl describe {target}")


def _no_daemon(silent: Sequence[str], heard: Sized) -> str:
    return f"no daemon on {', '.join(f'node/{node}' for node in silent)}" if heard else "no daemon"


async def _close(statuses: AsyncIterator[IntentStatus]) -> None:
    with contextlib.suppress(Exception):
        await statuses.aclose()  # type: ignore[attr-defined]


def _progress(line: DrainProgress) -> str:
    now = datetime.now().astimezone()
    if line.outcome:
        return f"group/{line.group}: {line.outcome}{f' ({line.message})' if line.message else ''}"
    streams = _count(line.streams, "stream")
    if line.streams and line.oldest_at_ms:
        oldest = max(0.0, time.time() - line.oldest_at_ms / 1000.0)
        streams += f" left (oldest {duration(oldest)}, {line.tokens} tokens)"
    parts = [f"group/{line.group} {line.stage}: {streams}"]
    if line.waits_for:
        parts.append(f"waiting for {line.waits_for}")
    if line.next:
        parts.append(f"{line.next} at {clock(line.next_at, now).partition('.')[0]}")
    return "; ".join(parts)


def _print_outcome(target: str, verb: str, status: IntentResult) -> None:
    """Print the outcome, or raise the error whose exit code matches it."""
    message = f" ({status.message})" if status.message else ""
    if status.outcome == "unchanged":
        io.out(f"{target} {status.message}")
        return
    if status.state == State.EXPIRED:
        why = f"{target}: the {verb} expired: {status.message}"
        raise Conflict(why, reason="Expired", hint="check the current state and run the command again")
    if status.outcome == "refused":
        raise Conflict(f"{target}: {status.message}", reason="Refused")
    if status.outcome == "timeout":
        why = f"{target} still had {status.message} at the deadline; it keeps serving them, and /ready keeps failing"
        raise DeadlineExceeded(why, hint=f"check the load balancer, or wait: infctl wait {target} --for drained")
    if status.state == State.FAILED:
        kind = Conflict if status.guarded else InfctlError
        hint = "wait for another group, or pass --allow-below-min" if status.guarded else f"infctl describe {target}"
        if Rule.BUDGET in status.message:
            hint = "apply the pool with a higher spec.budgets.disruptions, or wait for its other drains"
        why = f"{target}: the {verb} failed: {status.message}"
        raise kind(why, reason="Guarded" if status.guarded else "Failed", hint=hint)
    io.out(f"{target} {status.outcome}{message}")
    if status.outcome == "undrained" and verb != "undrain":
        io.flush()
        raise InfctlError(f"the {verb} was cancelled by an undrain", reason="Undrained")
    if status.cut:
        io.flush()
        raise PartialFailure(
            f"{_count(status.cut, 'stream')} {'was' if status.cut == 1 else 'were'} cut off",
            reason="StreamsCut",
            hint="use a longer --deadline, or keep another group of the pool ready to take the streams",
        )


def _count(n: int, what: str) -> str:
    return f"{n or 'no'} {what}{'' if n == 1 else 's'}"
