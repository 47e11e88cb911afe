"""`infctl kv`: inspect, verify and clean the shared KV stores of pools."""

import os
import re
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change
from infctl.cli.options import ClusterFlags, Confirm, TextFormat, Yes, check_output
from infctl.cli.output.data import print_json, print_yaml
from infctl.cli.output.page import print_page
from infctl.cli.runner import run_async
from infctl.cli.tree import LazyGroup, leaf
from infctl.client.connect import open_cluster
from infctl.client.ops.kv_store import PREFIXES, VERIFY_SECONDS, examine, stores_of
from infctl.client.state.read import read_prefixes
from infctl.domain.errors import UsageError
from infctl.store.records.kv_store import KvStore
from infctl.view.reports.kv_store import as_documents, describe

LIST_SECONDS = 120.0

HELP = """Inspect and clean the KV that a pool's groups share (spec.kvStore).

These commands read the store's folder, so run them on a host of the pool, as root or the engines' user. Without a pool
they cover every pool that has a store. They exit with 1 if a folder cannot be read.
"""
STATUS = """Show a store's size, its orphans (leftovers of unfinished writes), and which groups share blocks.

\b
Examples:
  infctl kv status
  infctl kv status chat -o json
"""
VERIFY = """Read every block and check its checksum. Exits with 1 if one is corrupt, and changes nothing.

\b
Examples:
  infctl kv verify chat
"""
GC = """Delete leftovers of unfinished writes, and blocks beyond the store's size and age limits.

Node daemons do the same while the pool runs. It is safe while groups serve, because they compute again whatever is
gone. Files that infctl did not write are kept.

\b
Examples:
  infctl kv gc chat --verify
  infctl kv gc chat --launch chat-0-k3zq7m2a
  infctl kv gc chat --all --path /mnt/kv --yes
"""

Pool = Annotated[str, typer.Argument(metavar="pool/NAME", show_default=False)]


def command() -> Any:
    return LazyGroup(
        "kv",
        help=HELP,
        synonyms={"ls": "status", "show": "status", "check": "verify", "clean": "gc", "prune": "gc"},
        sections={
            "Commands": {
                "status": ("Show a store's size and its groups.", lambda: leaf("status", status, STATUS)),
                "verify": ("Check the checksum of every block.", lambda: leaf("verify", verify, VERIFY)),
                "gc": ("Delete orphans and old blocks.", lambda: leaf("gc", gc, GC)),
            }
        },
    )


def status(cluster_flags: ClusterFlags, pool: Pool = "", output: TextFormat = "text") -> None:
    _run(pool, output, cluster_flags)


def verify(cluster_flags: ClusterFlags, pool: Pool = "", output: TextFormat = "text") -> None:
    _run(pool, output, cluster_flags, verify=True)


def gc(
    cluster_flags: ClusterFlags,
    pool: Pool = "",
    verify: Annotated[bool, typer.Option("--verify", help="Also delete corrupt blocks; reads every block.")] = False,
    launch: Annotated[str, typer.Option("--launch", metavar="ID", help="Also delete what this launch wrote.")] = "",
    everything: Annotated[bool, typer.Option("--all", help="Delete every block of the pool.")] = False,
    path: Annotated[str, typer.Option("--path", metavar="DIR", help="With --all: a former kvStore.path.")] = "",
    yes: Yes = False,
    confirm: Confirm = "",
    output: TextFormat = "text",
) -> None:
    if everything and not pool:
        raise UsageError("--all needs the name of a pool")
    if path and not everything:
        raise UsageError("--path needs --all")
    if launch and not re.fullmatch(r"[-a-z0-9.]+-[a-z2-7]{8}", launch):
        raise UsageError(f"{launch!r} is not a launch", hint="infctl describe group/NAME lists a group's launches")
    confirm_flags = ConfirmFlags(yes=yes, confirm=confirm) if everything else None
    drop = []
    if everything:
        drop = ["*"]
    elif launch:
        drop = [launch]
    _run(pool, output, cluster_flags, path, confirm_flags, clean=True, verify=verify, drop=drop)


def _run(
    pool: str,
    output: str,
    cluster_flags: ClusterFlags,
    path: str = "",
    confirm_flags: ConfirmFlags | None = None,
    **sweep_options: Any,
) -> None:
    check_output(output, "text", "json", "yaml")
    reports = run_async(_examine(pool.removeprefix("pool/"), cluster_flags, path, confirm_flags, sweep_options))
    if output != "text":
        (print_json if output == "json" else print_yaml)(as_documents(reports))
    else:
        for number, report in enumerate(reports):
            if number:
                io.out()
            print_page(describe(report, verified=sweep_options.get("verify", False), cleaned="clean" in sweep_options))
    if any(report.status.contents is None or report.status.contents.corrupt for report in reports):
        raise typer.Exit(1)


async def _examine(
    pool: str, cluster_flags: ClusterFlags, path: str, confirm_flags: ConfirmFlags | None, sweep_options: dict[str, Any]
) -> list[Any]:
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        snapshot = await read_prefixes(store, keys, PREFIXES)
    stores = {pool: KvStore(path=os.path.abspath(path))} if path else stores_of(snapshot, pool)
    if confirm_flags is not None:
        question = f"Delete all shared KV of pool/{pool}? Prompts will be computed again."
        confirm_change(question, Risk.MEDIUM, f"pool/{pool}", confirm_flags, cluster_target, ask_reason=False)
    seconds = VERIFY_SECONDS if sweep_options.get("verify") else LIST_SECONDS
    return [
        await examine(snapshot, keys.cluster, name, kv_store, seconds, **sweep_options)
        for name, kv_store in stores.items()
    ]
