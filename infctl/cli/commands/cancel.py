"""`infctl cancel`: cancel running streams and verify that their engines dropped them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer

from infctl.cli.options import Cluster, Confirm, ContextName, DryRun, Endpoints, Reason, Yes, check_output
from infctl.cli.stream_options import (
    ClientFilter,
    ContractFilter,
    GroupFilter,
    MaxConcurrent,
    NodeFilter,
    Older,
    StateFilter,
    TextOrJson,
    Younger,
    at_once_of,
    chosen_by,
)
from infctl.cli.tree import leaf

if TYPE_CHECKING:
    from infctl.cli.confirmation import ConfirmFlags
    from infctl.view.streams.filter import StreamFilter

HELP = """Cancel running streams, selected by ID, group, node or filter.

Clients receive the error `cancelled`. A stream counts as cancelled once the engine's own request count confirms it.
Exit code 7: only some were cancelled; 6: none were, because they had finished or changed owner; 4: no confirmation yet.

\b
Examples:
  infctl cancel stream/r2al5f53qngelmatlhozgahjxy4 -m "requested by the owner"
  infctl cancel group/llama-a --older 10m --dry-run
  infctl cancel --client team-a --confirm streams -m "runaway job"
"""


def command() -> Any:
    return leaf("cancel", cancel, HELP)


def cancel(
    what: Annotated[
        list[str] | None,
        typer.Argument(metavar="stream/ID...|group/NAME|node/NAME", show_default=False),
    ] = None,
    group: GroupFilter = "",
    node: NodeFilter = "",
    state: StateFilter = "running",
    contract: ContractFilter = "",
    client: ClientFilter = "",
    older: Older = "",
    younger: Younger = "",
    at_once: MaxConcurrent = 64,
    dry_run: DryRun = False,
    output: TextOrJson = "text",
    reason: Reason = "",
    yes: Yes = False,
    confirm: Confirm = "",
    endpoints: Endpoints = "",
    context: ContextName = "",
    cluster: Cluster = "",
) -> None:
    from infctl.cli.confirmation import ConfirmFlags
    from infctl.cli.runner import run_async
    from infctl.cli.stream_batch import meant_by

    meant = meant_by(what or [], chosen_by(group, node, state, contract, client, older, younger))
    check_output(output, "text", "json")
    given = ConfirmFlags(reason, yes, confirm)
    run_async(_cancel(meant, at_once_of(at_once), dry_run, output, given, endpoints, context, cluster))


async def _cancel(
    meant: StreamFilter, at_once: int, dry_run: bool, output: str, given: ConfirmFlags, *find_by: str
) -> None:
    from infctl.cli import io
    from infctl.cli.confirmation import Risk, confirm_change
    from infctl.cli.stream_batch import find, run, show_plan, to_confirm
    from infctl.client.connect import find_cluster, open_cluster
    from infctl.client.ops.stream_batch import BatchRequest
    from infctl.client.state.read import read_prefixes
    from infctl.domain.operations.bulk import Fate, Outcome
    from infctl.domain.operations.intents import IntentKind
    from infctl.domain.request.phases import TERMINAL

    place = find_cluster(*find_by)
    async with open_cluster(place) as (store, keys):
        streams = find(await read_prefixes(store, keys, ("nodes", "groups", "streams")), meant)
        count = f"{len(streams)} stream{'' if len(streams) == 1 else 's'}"
        io.err(f"cancel {count}, {sum(r.committed for r in streams)} recorded tokens")
        if dry_run or not streams:
            plan = [Outcome(r.stream, Fate.PLANNED if r.state not in TERMINAL else Fate.ENDED,
                            f"{r.state} on group/{r.group or '-'}, client {r.principal}") for r in streams]  # fmt: skip
            show_plan(plan, IntentKind.CANCEL, output)
            return
        named = bool(meant.names)
        risk = Risk.MEDIUM if named else Risk.HIGH
        why = confirm_change(f"Cancel {count}?", risk, to_confirm(meant), given, place)
        wish = BatchRequest(IntentKind.CANCEL, at_once, why, {"confirm": True})
        await run(store, keys, streams, wish, output, named=named)
