"""`infctl events`: show recent events or the audit log."""

from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.arguments import parse_subject
from infctl.cli.commands.get import show_kinds
from infctl.cli.options import ClusterFlags, Format, NoHeaders, Output
from infctl.cli.output.data import print_json, print_lines, print_yaml
from infctl.cli.output.table import print_cells
from infctl.cli.period import Until, parse_period
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.cli.watch import watch_kinds
from infctl.client.connect import open_cluster
from infctl.client.query.history import QUICK_TIMEOUT_S, History, read_fault_events
from infctl.client.state.read import read_prefixes
from infctl.domain.errors import UsageError
from infctl.store.fault_impact import KIND
from infctl.store.stamp import now_ms, text_of
from infctl.store.usage_sums import DAY
from infctl.view.documents.build import Doc
from infctl.view.explain.fault import related
from infctl.view.gpu.timeline import led_to
from infctl.view.kinds import Kind
from infctl.view.models.base import as_document
from infctl.view.models.resources import as_list
from infctl.view.reports.audit import HEADS, list_actions, row
from infctl.view.state.snapshot import Snapshot

HELP = """Show recent events, oldest first. With --since, --until or --fault, older ones come from the gateways'
history, which keeps them for 30 days by default.

With --audit, show only operator actions: who did what, when, why, and the outcome.

\b
Examples:
  infctl events --for group/llama-a
  infctl events --fault f3mkx2ab4d6q7n5r -o wide
  infctl events -w --since 1m
  infctl events --since 14:00 --until 14:05
  infctl events --audit --since 2h
"""


def command() -> Any:
    return leaf("events", events, HELP)


def events(
    cluster_flags: ClusterFlags,
    watch: Annotated[bool, typer.Option("-w", "--watch", help="Keep printing new events.")] = False,
    subject: Annotated[
        str, typer.Option("--for", metavar="KIND/NAME", help="Only events about or by this object.")
    ] = "",
    fault: Annotated[str, typer.Option("--fault", metavar="ID", help="Only events related to this fault.")] = "",
    audit: Annotated[bool, typer.Option("--audit", help="Only operator actions.")] = False,
    since: Annotated[str, typer.Option("--since", metavar="TIME", help="An age or a time, e.g. 15m or 14:00.")] = "",
    until: Until = "",
    output: Format = Output.TABLE,
    no_headers: NoHeaders = False,
) -> None:
    if audit and (watch or fault):
        raise UsageError(f"--audit cannot be combined with {'-w' if watch else '--fault'}")
    if watch and until:
        raise UsageError("--until cannot be combined with -w")
    address = parse_subject(subject) if subject else ""
    fault = fault.removeprefix("fault/")
    period = parse_period(since, until, timedelta(hours=1), datetime.now()) if since or until else None
    oldest = text_of(period[0]) if period else ""
    if watch:  # the chain of related events is computed once, so a watch cannot use it
        matches = _build_filter(address, fault, frozenset(), oldest)
        run_async(watch_kinds({Kind.EVENT: []}, output, no_headers, matches, cluster_flags))
        return
    snapshot = run_async(_read_events("intents" if audit else "faults", period, fault, cluster_flags))
    if audit:
        _show_audit_log(snapshot, address, oldest, output, no_headers, cluster_flags)
        return
    effects = led_to(snapshot, related(snapshot, fault)) if fault else []
    matches = _build_filter(address, fault, frozenset(event["metadata"]["name"] for event in effects), oldest)
    run_async(show_kinds({Kind.EVENT: []}, output, no_headers, matches, cluster_flags, snapshot))


async def _read_events(
    other_prefix: str, period: tuple[float, float | None] | None, fault: str, cluster_flags: ClusterFlags
) -> Snapshot:
    """Read the events in etcd, and the remembered ones of the period or fault. Leave out what came after the period."""
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        snapshot = await read_prefixes(store, keys, ("events", "gateways", other_prefix))
    if fault:
        snapshot.events = await read_fault_events(snapshot, cluster_target, fault) | snapshot.events
    if period is None:
        return snapshot
    until_ms = int(period[1] or now_ms() + DAY)
    history = History(snapshot.gateways, cluster_target, QUICK_TIMEOUT_S)
    events = await history.list_events(int(period[0]), until_ms) | snapshot.events
    for note in history.gaps if history.answered else history.missing.values():
        io.err(io.printable(f"note: {note}"))
    newest = text_of(until_ms)
    snapshot.events = {name: event for name, event in events.items() if event.at < newest}
    snapshot.intents = {name: intent for name, intent in snapshot.intents.items() if intent.at < newest}
    return snapshot


IMPACT_MAX_AGE_S = 3600.0  # older summaries would bury the current events


def _build_filter(address: str, fault: str, related_events: frozenset[str], oldest: str) -> Callable[[Doc], bool]:
    # Fault impact summaries are kept for days, for `infctl slo`. Show old ones only when a filter asks for them.
    oldest_impact = oldest if address or fault or oldest else text_of(now_ms() - IMPACT_MAX_AGE_S * 1000.0)

    def matches(event: Doc) -> bool:
        status = event["status"]
        has_fault_id = fault in (status["faultId"], status["fields"].get("caused_by"))
        return (
            (not address or address in (status["subject"], status["actor"]))
            and (not fault or has_fault_id or event["metadata"]["name"] in related_events)
            and (event["metadata"]["createdAt"] or "") >= (oldest_impact if status["type"] == KIND else oldest)
        )

    return matches


def _show_audit_log(
    snapshot: Snapshot, address: str, oldest: str, output: Output, no_headers: bool, cluster_flags: ClusterFlags
) -> None:
    actions = [
        action
        for action in list_actions(snapshot)
        if (not address or action.status.target == address) and (action.metadata.created_at or "") >= oldest
    ]
    documents = [as_document(action) for action in actions]
    if output is Output.JSONL:
        print_lines(documents)
    elif output in (Output.JSON, Output.YAML):
        listing = as_list("Audit", documents, snapshot.revision)
        (print_json if output is Output.JSON else print_yaml)(listing)
    elif output is Output.NAME:
        for action in actions:
            io.out(action.metadata.name)
    elif actions:
        now = datetime.now().astimezone()
        print_cells(HEADS, [row(action, now) for action in actions], headers=not no_headers, flex=True)
    else:
        io.err(f"no operator actions on {address or 'the cluster'} in the audit log ({cluster_flags.resolve().origin})")
