"""`infctl explain stream/ID`: where a stream's time went, why it is on its group, and whether it migrated."""

from typing import Any

from infctl.domain.model import Role
from infctl.store.records.cluster import EventRecord, StreamRecord
from infctl.store.records.history import RequestRow
from infctl.store.records.routing_choice import RoutingChoice
from infctl.store.records.transfer import TransferRecord
from infctl.store.usage_sums import UsageTable
from infctl.view.describe.context import PageContext, count, is_live
from infctl.view.describe.page import Page
from infctl.view.describe.stream import add_preparation
from infctl.view.documents.build import preparation_view
from infctl.view.explain.endpoint import signals
from infctl.view.explain.explanation import Explanation, MoveView, format_time
from infctl.view.explain.request import add_surroundings, add_times, describe_wait, request_page
from infctl.view.history.requests import request_view
from infctl.view.humanize import duration
from infctl.view.tones import Tone

_DEPARTURES = {
    "stream.migrating": "",
    "stream.moving": "planned migration ",
    "stream.taken-over": "taken over by another gateway: ",
}


def stream(ctx: PageContext, name: str, row: RequestRow | None = None, usage: UsageTable | None = None) -> Explanation:
    """Explain a stream from its record, its request's `row` in the history, or both. `usage` is that of its time."""
    record = ctx.snapshot.streams.get(name)
    moves = _find_moves(ctx, name)
    if record is not None:
        page = _record_page(ctx, record, moves)
    else:
        assert row is not None
        page = request_page(row)
    if row is not None:
        add_times(page, row, ctx.now)
        has_own_story = moves or row.error or (record is not None and (record.preparation or not record.launch))
        if wait := describe_wait(row):
            page.why = f"{page.why}; {wait}" if has_own_story and page.why else wait
    page.table("Migrations, oldest first", ("WHEN", "FROM", "AT TOKEN", "TO", "STALL", "FAULT", "REASON"),
               [_move_row(ctx, move) for move in moves], right="TOKEN")  # fmt: skip
    if record is not None and is_live(record):
        page.table("Candidate groups", ("GROUP", "ELIGIBLE", "REASON"), _candidate_rows(ctx, record))
    during = add_surroundings(ctx, page, row, usage) if row is not None and usage is not None else ("", "")
    faults = [move.fault_id for move in moves if move.fault_id]
    ctx.add_events(page, f"stream/{name}", faults=faults, lost=[move.left or "" for move in moves], during=during)
    for fault in dict.fromkeys(faults):
        page.step("See the other effects of that fault:", "infctl events --fault", fault)
    if record is not None and record.group and (signals(ctx.snapshot, record.group) or record.state == "FAILED"):
        page.step("See its worker's current state:", "infctl explain", f"endpoint/{record.group}")
    preparation = preparation_view(record.preparation) if record else None
    return Explanation(page, [], moves, preparation, request=request_view(row).status if row else None)


def _record_page(ctx: PageContext, record: StreamRecord, moves: list[MoveView]) -> Page:
    name = record.stream
    page = Page(
        f"stream/{name}",
        record.state,
        Tone.BAD if record.state == "FAILED" else Tone.GOOD,
        _summarise(ctx, record, moves),
    )
    page.fact("Contract", record.contract, f"because of {record.contract_reason}" if record.contract_reason else "")
    page.fact(
        "Worker",
        f"group/{record.group}" if record.group else "none yet",
        f"launch {record.launch}" if record.launch else "",
    )
    if record.preparation is not None:
        add_preparation(page, record.preparation)
        page.step("See the progress of its move:", "infctl streams show", name)
    if record.routing is not None:
        page.fact("Routing", *_describe_routing(ctx, record, record.routing))
        _add_waits(page, record.routing)
    if record.transfer is not None:
        _add_pair(page, record, record.transfer)
    page.fact(
        "Migrations", count(record.migrations, "migration") + " after a fault", f"{len(moves)} in retained events"
    )
    return page


def _describe_routing(ctx: PageContext, record: StreamRecord, choice: RoutingChoice) -> list[str]:
    """Say why the last attempt went to its group, and what the gateway knew then."""
    target = f"group/{choice.group}" + ("" if choice.replica is None else f", replica {choice.replica}")
    reasons = {
        "cache": "had the shortest expected time to the first token",
        "session": "is the group of its session",
        "pin": "was named by the client or an operator",
        "drain": "was draining, but had its conversation cached",
        "turn": "has no room for its context, nor has any other group",
    }
    facts = [
        f"{target} {reasons.get(choice.by, 'was chosen by load: no cached prefix counted')}",
        f"{choice.cached} of {count(choice.tokens, 'token')} expected in its cache",
        f"{record.cached_tokens} found" if record.cached_tokens and record.attempt == 1 else "",
        f"{count(choice.requests, 'request')} running and {count(choice.queued, 'token')} queued there when sent",
    ]
    groups = {endpoint.launch: f"group/{name}" for name, endpoint in ctx.snapshot.endpoints.items()}
    return facts + [f"{groups.get(launch, launch)} had {n} cached" for launch, n in choice.elsewhere.items()]


def _add_waits(page: Page, choice: RoutingChoice) -> None:
    if choice.turn_seconds:
        why = "the caches had begun to thrash, and it would have evicted other conversations"
        page.fact("Turn", f"waited {duration(choice.turn_seconds)}", why)
    if choice.turn_seconds or choice.by == "turn":
        page.step("See how much of the caches live conversations need:", "infctl top pools")
    if choice.sliced:
        page.fact("Prefill", "in slices, so that the group's other streams could go on")


def _add_pair(page: Page, record: StreamRecord, transfer: TransferRecord) -> None:
    """Add the steps of the last attempt on a prefill/decode pair."""
    page.fact("Prefill", f"group/{transfer.group}", f"launch {transfer.source}")
    if transfer.publish_seconds is not None:
        page.fact("Publish", f"complete in {transfer.publish_seconds * 1000:.0f}ms", "to the pool's KV store")
    else:
        page.fact("Publish", "no new blocks reported while it ran" if transfer.shared else "no shared KV store")
    if transfer.failed:
        state = "failed"
    elif transfer.done_ms or not (record.prefill or record.state in ("MIGRATING", "CANCELLING", "CANCELLED", "FAILED")):
        state = "complete" if transfer.seconds is None else f"complete in {transfer.seconds * 1000:.0f}ms"
    else:
        state = "not complete"
    tokens = count(transfer.tokens or record.prompt_tokens, "token")
    page.fact("Transfer", state, f"{tokens} to group/{record.group}", f"room {transfer.room}")


def _summarise(ctx: PageContext, record: StreamRecord, moves: list[MoveView]) -> str:
    if record.state == "FAILED":
        return record.error
    if record.preparation is not None:
        return f"its move to group/{record.preparation.group} is being prepared"
    if moves:
        last = moves[-1]
        return (
            f"migrated {format_time(ctx, last.at)}: {last.why}"
            if last.to
            else f"migrating since {format_time(ctx, last.at)}: {last.why}"
        )
    if record.migrations:
        return f"migrated {count(record.migrations, 'time')}; the events with the reasons have expired"
    if not record.launch and record.routing is not None and is_live(record):
        if record.routing.by == "turn":
            return "it waits for its turn: the caches are full of other live conversations"
        return f"its prompt is being prefilled in slices on group/{record.routing.group}"
    if not record.launch:
        return "it has no worker yet"
    if (fault := ctx.snapshot.faults.get((record.group, record.launch))) is not None:
        return (
            f"its launch ended ({fault.reason}), and it has not migrated"
            if is_live(record)
            else "it ended before its launch did"
        )
    suspicions = ctx.suspicions_of(record.launch)
    if suspicions and is_live(record):
        return f"not migrated: {suspicions[0].gateway} suspects its launch, but there is no fault notice"
    return "never migrated: its launch has no fault notice"


def _find_moves(ctx: PageContext, name: str) -> list[MoveView]:
    """Pair each event in which the stream left a worker with the one in which it resumed."""
    events = [
        other
        for _, other in sorted(ctx.snapshot.events.items(), key=lambda item: (item[1].at, item[0]))
        if other.subject == f"stream/{name}"
    ]
    moves = []
    for index, event in enumerate(events):
        if event.kind not in _DEPARTURES:
            continue
        later = next(
            (other for other in events[index + 1 :] if other.kind == "stream.resumed" or other.kind in _DEPARTURES),
            None,
        )
        moves.append(_move_view(event, later if later is not None and later.kind == "stream.resumed" else None))
    return moves


def _move_view(event: EventRecord, resumed: EventRecord | None) -> MoveView:
    resume_fields: dict[str, Any] = resumed.fields if resumed else {}
    committed = event.fields.get("committed")
    return MoveView(
        at=event.at,
        left=str(event.fields.get("launch") or "") or None,
        why=f"{_DEPARTURES[event.kind]}{event.message}",
        fault_id=event.fault_id or None,
        at_token=committed if isinstance(committed, int) else None,
        to=str(resume_fields.get("launch") or "") or None,
        stood_still_seconds=_to_seconds(resume_fields.get("frozen_ms")),
        prefill_seconds=_to_seconds(resume_fields.get("prefill_ms")),
    )


def _to_seconds(ms: Any) -> float | None:
    return round(ms / 1000.0, 3) if isinstance(ms, int | float) else None


def _move_row(ctx: PageContext, move: MoveView) -> tuple[str, ...]:
    stall = f"{move.stood_still_seconds * 1000:.0f}ms" if move.stood_still_seconds is not None else "-"
    token = "-" if move.at_token is None else str(move.at_token)
    return format_time(ctx, move.at), move.left or "-", token, move.to or "-", stall, move.fault_id or "-", move.why


def _candidate_rows(ctx: PageContext, record: StreamRecord) -> list[tuple[str, str, str]]:
    """Check each group of the stream's model against the routing rules that records can decide."""
    snapshot = ctx.snapshot
    pools = {pool.name for pool in snapshot.pools.values() if pool.model == record.model}
    rows = []
    for group in sorted(g.name for g in snapshot.groups.values() if g.pool in pools):
        endpoint = snapshot.endpoints.get(group)
        blocking = [signal for signal in signals(snapshot, group) if not signal.partial]
        reason = ""
        if endpoint is None or blocking:
            reason = blocking[0].summary if blocking else "it has no endpoint"
        elif endpoint.launch == record.launch:
            reason = "the stream is already there"
        elif endpoint.role == Role.PREFILL:
            reason = "prefill only"
        elif record.revision and endpoint.revision != record.revision:
            reason = f"different weights: revision {endpoint.revision}, not {record.revision}"
        elif record.tokenizer_digest and endpoint.tokenizer_digest != record.tokenizer_digest:
            reason = "different tokenizer"
        elif record.contract == "exact" and not endpoint.deterministic:
            reason = "not declared deterministic, but the stream's contract is exact"
        elif record.contract == "exact" and record.engine_version not in ("", endpoint.engine_version):
            reason = f"different engine: version {endpoint.engine_version}, not {record.engine_version}"
        elif record.committed and (lacking := sorted(set(record.capabilities) - set(endpoint.capabilities))):
            reason = f"cannot restore the request's {', '.join(lacking)}"
        elif endpoint.context_length <= record.prompt_tokens + record.committed:
            reason = f"its context of {endpoint.context_length} tokens is too short"
        rows.append((group, "no" if reason else "yes", reason or "-"))
    return rows
