"""`infctl explain stream/ID`: why a stream is on its group, whether it migrated, and where it could go now."""

from __future__ import annotations

from typing import Any

from infctl.domain.model import Role
from infctl.store.records import EventRecord, StreamRecord
from infctl.store.routing_choice import RoutingChoice
from infctl.store.transfer_record import TransferRecord
from infctl.view.describe.context import PageContext, count, is_live
from infctl.view.describe.page import Page
from infctl.view.explain.endpoint import signals
from infctl.view.explain.explanation import Explanation, MoveView, format_time
from infctl.view.tones import Tone

_LEFT = {
    "stream.migrating": "",
    "stream.moving": "planned migration ",
    "stream.taken-over": "taken over by another gateway: ",
}


def stream(ctx: PageContext, name: str) -> Explanation:
    """Explain a stream from its record, its events and the groups that serve its model."""
    r = ctx.snapshot.streams[name]
    moves = _moves(ctx, name)
    page = Page(f"stream/{name}", r.state, Tone.BAD if r.state == "FAILED" else Tone.GOOD, _why(ctx, r, moves))
    page.fact("Contract", r.contract, f"because of {r.contract_reason}" if r.contract_reason else "")
    page.fact("Worker", f"group/{r.group}" if r.group else "none yet", f"launch {r.launch}" if r.launch else "")
    if r.routing is not None:
        page.fact("Routing", *_routing(ctx, r, r.routing))
    if r.transfer is not None:
        _pair(page, r, r.transfer)
    page.fact("Migrations", count(r.migrations, "migration") + " after a fault", f"{len(moves)} in retained events")
    page.table("Migrations, oldest first", ("WHEN", "FROM", "AT TOKEN", "TO", "STALL", "FAULT", "REASON"),
               [_row(ctx, one) for one in moves], right="TOKEN")  # fmt: skip
    if is_live(r):
        page.table("Candidate groups", ("GROUP", "ELIGIBLE", "REASON"), _elsewhere(ctx, r))
    ctx.add_events(page, f"stream/{name}", faults=[one.fault_id or "" for one in moves],
              lost=[one.left or "" for one in moves])  # fmt: skip
    for fault in dict.fromkeys(one.fault_id for one in moves if one.fault_id):
        page.step("See the other effects of that fault:", "infctl events --fault", fault)
    if r.group and (signals(ctx.snapshot, r.group) or r.state == "FAILED"):
        page.step("See its worker's current state:", "infctl explain", f"endpoint/{r.group}")
    return Explanation(page, [], moves)


def _routing(ctx: PageContext, r: StreamRecord, choice: RoutingChoice) -> list[str]:
    """Say why the last attempt went to its group, and what the gateway knew then."""
    where = f"group/{choice.group}" + ("" if choice.replica is None else f", replica {choice.replica}")
    why = {
        "cache": "had the shortest expected time to the first token",
        "session": "is the group of its session",
        "pin": "was named by the client or an operator",
    }
    facts = [
        f"{where} {why.get(choice.by, 'was chosen by load: no cached prefix counted')}",
        f"{choice.cached} of {count(choice.tokens, 'token')} expected in its cache",
        f"{r.cached_tokens} found" if r.cached_tokens and r.attempt == 1 else "",
        f"{count(choice.requests, 'request')} running and {count(choice.queued, 'token')} queued there",
    ]
    groups = {endpoint.launch: f"group/{name}" for name, endpoint in ctx.snapshot.endpoints.items()}
    return facts + [f"{groups.get(launch, launch)} had {n} cached" for launch, n in choice.elsewhere.items()]


def _pair(page: Page, r: StreamRecord, transfer: TransferRecord) -> None:
    """Add the steps of the last attempt on a prefill/decode pair."""
    page.fact("Prefill", f"group/{transfer.group}", f"launch {transfer.source}")
    if transfer.publish_seconds is not None:
        page.fact("Publish", f"complete in {transfer.publish_seconds * 1000:.0f}ms", "to the pool's KV store")
    else:
        page.fact("Publish", "no new blocks reported while it ran" if transfer.shared else "no shared KV store")
    if transfer.failed:
        state = "failed"
    elif transfer.done_ms or not (r.prefill or r.state in ("MIGRATING", "CANCELLING", "CANCELLED", "FAILED")):
        state = "complete" if transfer.seconds is None else f"complete in {transfer.seconds * 1000:.0f}ms"
    else:
        state = "not complete"
    tokens = count(transfer.tokens or r.prompt_tokens, "token")
    page.fact("Transfer", state, f"{tokens} to group/{r.group}", f"room {transfer.room}")


def _why(ctx: PageContext, r: StreamRecord, moves: list[MoveView]) -> str:
    if r.state == "FAILED":
        return r.error
    if moves:
        last = moves[-1]
        return (
            f"migrated {format_time(ctx, last.at)}: {last.why}"
            if last.to
            else f"migrating since {format_time(ctx, last.at)}: {last.why}"
        )
    if r.migrations:
        return f"migrated {count(r.migrations, 'time')}; the events with the reasons have expired"
    if not r.launch:
        return "it has no worker yet"
    if (fault := ctx.snapshot.faults.get((r.group, r.launch))) is not None:
        return (
            f"its launch ended ({fault.reason}), and it has not migrated"
            if is_live(r)
            else "it ended before its launch did"
        )
    doubts = ctx.suspicions_of(r.launch)
    if doubts and is_live(r):
        return f"not migrated: {doubts[0].gateway} suspects its launch, but there is no fault notice"
    return "never migrated: its launch has no fault notice"


def _moves(ctx: PageContext, name: str) -> list[MoveView]:
    """Pair each event in which the stream left a worker with the one in which it resumed."""
    own = [e for _, e in sorted(ctx.snapshot.events.items(), key=lambda item: (item[1].at, item[0]))
           if e.subject == f"stream/{name}"]  # fmt: skip
    found = []
    for n, event in enumerate(own):
        if event.kind not in _LEFT:
            continue
        later = next((e for e in own[n + 1 :] if e.kind == "stream.resumed" or e.kind in _LEFT), None)
        found.append(_move(event, later if later is not None and later.kind == "stream.resumed" else None))
    return found


def _move(event: EventRecord, resumed: EventRecord | None) -> MoveView:
    after: dict[str, Any] = resumed.fields if resumed else {}
    committed = event.fields.get("committed")
    return MoveView(
        at=event.at,
        left=str(event.fields.get("launch") or "") or None,
        why=f"{_LEFT[event.kind]}{event.message}",
        fault_id=event.fault_id or None,
        at_token=committed if isinstance(committed, int) else None,
        to=str(after.get("launch") or "") or None,
        stood_still_seconds=_seconds(after.get("frozen_ms")),
        prefill_seconds=_seconds(after.get("prefill_ms")),
    )


def _seconds(ms: Any) -> float | None:
    return round(ms / 1000.0, 3) if isinstance(ms, int | float) else None


def _row(ctx: PageContext, move: MoveView) -> tuple[str, ...]:
    still = f"{move.stood_still_seconds * 1000:.0f}ms" if move.stood_still_seconds is not None else "-"
    token = "-" if move.at_token is None else str(move.at_token)
    return format_time(ctx, move.at), move.left or "-", token, move.to or "-", still, move.fault_id or "-", move.why


def _elsewhere(ctx: PageContext, r: StreamRecord) -> list[tuple[str, str, str]]:
    """Check each group of the stream's model against the routing rules that records can decide."""
    s = ctx.snapshot
    pools = {pool.name for pool in s.pools.values() if pool.model == r.model}
    rows = []
    for group in sorted(g.name for g in s.groups.values() if g.pool in pools):
        endpoint = s.endpoints.get(group)
        against = [one for one in signals(s, group) if not one.partial]
        why = ""
        if endpoint is None or against:
            why = f"{against[0].name}: {against[0].says}" if against else "it has no endpoint"
        elif endpoint.launch == r.launch:
            why = "the stream is already there"
        elif endpoint.role == Role.PREFILL:
            why = "prefill only"
        elif r.revision and endpoint.revision != r.revision:
            why = f"different weights: revision {endpoint.revision}, not {r.revision}"
        elif r.tokenizer_digest and endpoint.tokenizer_digest != r.tokenizer_digest:
            why = "different tokenizer"
        elif r.contract == "exact" and not endpoint.deterministic:
            why = "not declared deterministic, but the stream's contract is exact"
        elif r.contract == "exact" and r.engine_version not in ("", endpoint.engine_version):
            why = f"different engine: version {endpoint.engine_version}, not {r.engine_version}"
        elif r.committed and (lacking := sorted(set(r.capabilities) - set(endpoint.capabilities))):
            why = f"cannot restore the request's {', '.join(lacking)}"
        elif endpoint.context_length <= r.prompt_tokens + r.committed:
            why = f"its context of {endpoint.context_length} tokens is too short"
        rows.append((group, "no" if why else "yes", why or "-"))
    return rows
