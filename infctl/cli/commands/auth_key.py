"""`infctl auth key`: manage the API keys of gateway clients, in a cluster or under `infctl serve`."""

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change
from infctl.cli.options import ClusterFlags, TableFormat, Yes, check_output
from infctl.cli.output.records import print_document
from infctl.cli.runner import run_async
from infctl.cli.tree import LazyGroup, leaf
from infctl.client.connect import ClusterTarget, open_cluster
from infctl.client.local.plan import Layout
from infctl.client.ops.cluster_keys import ClusterKeys, id_of
from infctl.client.ops.identities import require_controls
from infctl.client.serve.api_keys import ServerKeys, check_key_name, find_server
from infctl.config.security.api_keys import Entry, load_keys
from infctl.config.security.api_keys_edit import SHORTEST_SAFE_SECRET, add_entry, new_key, parse_changes, parse_secret
from infctl.config.validation.yaml_source import read_file, read_text
from infctl.domain.errors import UsageError
from infctl.store.stamp import text_of
lazy from infctl.client.query.history import QUICK_TIMEOUT_S, History
lazy from infctl.client.state.read import read_prefixes
lazy from infctl.view.humanize import age

HELP = "Manage API keys."

NEW = """Generate an API key and print it. It is shown only once: only its SHA-256 hash is stored.

WHO is the principal that owns the key's streams. To rotate a key without downtime, create a second one for the same
principal, distribute it, then revoke the old one, which ends that key's streams. --from-file imports a key that clients
already use. The limits are listed in docs/operate/security.md.

With --in-cluster, the key works within seconds under `infctl serve` or in a cluster from `infctl cluster init`. With
--keys-file, it works once gateways have that file. With neither, the entry is printed to stderr for you to add.

\b
Examples:
  infctl auth key new search --in-cluster --set requestsPerMinute=600
  infctl auth key new legacy --in-cluster --from-file old.key
  infctl auth key new amy --keys-file /etc/infctl/keys.yaml
  infctl auth key new oncall --operator --expires 2027-01-31
"""

SET = """Change the limits of an API key. Its secret, its other limits and its running requests stay.

A name stands for all keys with that name. New requests get the new limits within seconds. The fields are
requestsPerMinute, tokensPerMinute, concurrent, weight, models, expires and operator.

\b
Examples:
  infctl auth key set search --set concurrent=64 --set 'models=[Qwen/Qwen3-8B]'
  infctl auth key set 3f2a9c01b7de --unset expires
"""

LIST = """List the API keys of the cluster or of `infctl serve`, with their last use and their limits.

The last use is when a request of any key with that name last started, by the gateways' request history.

\b
Examples:
  infctl auth key ls
"""

REVOKE = """Revoke an API key of the cluster or of `infctl serve`, for good. Its streams end within seconds.

So do its waiting and background requests. Those of other keys with the same name go on.

\b
Examples:
  infctl auth key revoke 3f2a9c01b7de
"""

# as YAML comments, because stderr may be appended to a keys file
_NOT_STORED = """\
# No gateway accepts this key yet. Under `infctl serve` or after `infctl cluster init`, run the command again with
# --in-cluster. Otherwise add the entry above to each gateway's keysFile.
"""
_WEAK = f"# warning: a key of fewer than {SHORTEST_SAFE_SECRET} characters may be guessed; replace it soon"

SYNONYMS = {"create": "new", "add": "new", "make": "new", "generate": "new", "import": "new", "update": "set"}

Settings = Annotated[
    list[str] | None, typer.Option("--set", metavar="FIELD=VALUE", help="A limit of the key. Repeatable.")
]


def command() -> Any:
    commands = {
        "new": ("Generate or import an API key.", lambda: leaf("new", new, NEW)),
        "ls": ("List the cluster's keys.", lambda: leaf("ls", ls, LIST)),
        "set": ("Change the limits of one of them.", lambda: leaf("set", set_limits, SET)),
        "revoke": ("Revoke one of them.", lambda: leaf("revoke", revoke, REVOKE)),
    }
    return LazyGroup("key", help=HELP, synonyms=SYNONYMS, sections={"Commands": commands})


@asynccontextmanager
async def _open_keys(cluster_target: ClusterTarget, *, needs_hosts: bool = False) -> AsyncIterator[ClusterKeys]:
    """With `needs_hosts`, raise NotFound in a manual setup, where nothing would copy a key to the gateways."""
    async with open_cluster(cluster_target) as (store, keys):
        if server := find_server(cluster_target.endpoints):
            server_keys = ServerKeys(store, keys, server)
            async with server_keys.lock():
                yield server_keys
        else:
            if needs_hosts:
                await require_controls(store, keys)
            yield ClusterKeys(store, keys)


def new(
    cluster_flags: ClusterFlags,
    principal: Annotated[str, typer.Argument(metavar="WHO", show_default=False)],
    operator: Annotated[bool, typer.Option("--operator", help="Allow reading and cancelling any stream.")] = False,
    expires: Annotated[str, typer.Option("--expires", metavar="DATE", help="Expiry date, e.g. 2027-01-31.")] = "",
    keys_file: Annotated[
        str, typer.Option("--keys-file", metavar="FILE", help="Append the entry to this file, creating it if needed.")
    ] = "",
    in_cluster: Annotated[bool, typer.Option("--in-cluster", help="Store the entry in the cluster.")] = False,
    from_file: Annotated[
        str | None, typer.Option("--from-file", metavar="FILE", help="Import the key in this file, or on stdin with -.")
    ] = None,
    settings: Settings = None,
    yes: Yes = False,
) -> None:
    if in_cluster and keys_file:
        raise UsageError("pass either --in-cluster or --keys-file")
    secret = "" if from_file is None else _read_secret(from_file)
    key = new_key(principal, operator=operator, expires=expires, settings=settings or (), secret=secret)
    if in_cluster:
        cluster_target = cluster_flags.resolve()
        if server := find_server(cluster_target.endpoints):
            check_key_name(principal)
            _confirm_closing(server, cluster_target, yes)
        run_async(_add(cluster_target, key.fields))
    elif keys_file:
        add_entry(Path(keys_file).expanduser(), key.entry)
    else:
        io.err(key.entry + _NOT_STORED, end="")
    if not secret:
        io.out(key.key)
    elif in_cluster or keys_file:
        io.out(f"key {id_of(key.fields)} imported")
    if len(key.key) < SHORTEST_SAFE_SECRET:
        io.err(_WEAK)


def _read_secret(file: str) -> str:
    if not file:
        raise UsageError("--from-file is empty", hint="pass a file, or - for stdin")
    if file == "-":
        return parse_secret(read_text(sys.stdin.buffer, "stdin"), "stdin")
    return parse_secret(read_file(Path(file).expanduser()), file)


def _confirm_closing(server: Layout, cluster_target: ClusterTarget, yes: bool) -> None:
    """Say what the first key of `infctl serve` takes from its other clients, and ask if it locks them out."""
    access = load_keys(server.api_keys)
    if access.anonymous:
        io.err("warning: this server takes requests without a key. Its first key ends that, also after a restart")
        io.err(io.printable(f"to open it again, revoke its keys, delete {server.key_required} and restart it"))
        flags = ConfirmFlags(yes=yes)
        confirm_change("Require a key?", Risk.MEDIUM, cluster_target.cluster, flags, cluster_target, ask_reason=False)
    elif access.open_operator_routes:
        io.err("note: with this key, only operators' keys may flush caches and profile, and no longer the --api-key")


async def _add(cluster_target: ClusterTarget, entry: Entry) -> None:
    async with _open_keys(cluster_target, needs_hosts=True) as api_keys:
        await api_keys.add(entry)


def set_limits(
    cluster_flags: ClusterFlags,
    name_or_id: Annotated[str, typer.Argument(metavar="NAME|ID", show_default=False)],
    settings: Settings = None,
    removals: Annotated[
        list[str] | None, typer.Option("--unset", metavar="FIELD", help="A limit to remove. Repeatable.")
    ] = None,
) -> None:
    changes = parse_changes(settings or (), removals or ())

    async def change() -> dict[str, str]:
        async with _open_keys(cluster_flags.resolve()) as api_keys:
            return await api_keys.change(name_or_id, changes)

    for key_id, summary in run_async(change()).items():
        io.out(io.printable(f"key {key_id}: {summary or 'unchanged'}"))


def ls(cluster_flags: ClusterFlags, output: TableFormat = "table") -> None:
    check_output(output, "table", "json", "yaml")
    run_async(_list(cluster_flags.resolve(), output))


async def _list(cluster_target: ClusterTarget, output: str) -> None:
    async with _open_keys(cluster_target) as api_keys:
        entries = await api_keys.read()
    async with open_cluster(cluster_target) as (store, keys):
        gateways = (await read_prefixes(store, keys, ("gateways",))).gateways
    history = History(gateways, cluster_target, QUICK_TIMEOUT_S)
    last_uses = await history.find_last_uses() if entries else {}
    items = []
    for key_id, entry in sorted(entries.items(), key=lambda item: item[1]["name"]):
        name = entry["name"]
        last_use = text_of(last_uses[name]) if name in last_uses else None
        item = {"id": key_id, "name": name, "lastUse": last_use} | entry
        del item["sha256"]  # the id is its start
        items.append(item)
    is_complete = history.answered and not history.missing
    print_document({"items": [_to_row(item, is_complete) for item in items] if output == "table" else items}, output)
    if entries and not is_complete:
        reason = "; ".join(history.missing.values()) or "no gateway is running"
        io.err(io.printable(f"note: keys may have been used later than shown: {reason}"))


def _to_row(item: dict[str, Any], is_history_complete: bool) -> dict[str, Any]:
    if item["lastUse"]:
        last_use = f"{age(item['lastUse'], datetime.now(UTC))} ago"
    else:
        last_use = "-" if is_history_complete else "unknown"
    models = {"models": ",".join(item["models"])} if "models" in item else {}
    return item | {"lastUse": last_use} | models


def revoke(
    cluster_flags: ClusterFlags, key_id: Annotated[str, typer.Argument(metavar="ID", show_default=False)]
) -> None:
    async def delete() -> bool:
        async with _open_keys(cluster_target) as api_keys:
            await api_keys.revoke(key_id)
            return not await api_keys.read()

    cluster_target = cluster_flags.resolve()
    was_last = run_async(delete())
    io.out(f"key {key_id} revoked; its streams end within seconds")
    server = find_server(cluster_target.endpoints)
    if was_last and not (server and load_keys(server.api_keys).anonymous):
        io.err("note: no key is left, and clients still need one; make it with infctl auth key new WHO --in-cluster")
