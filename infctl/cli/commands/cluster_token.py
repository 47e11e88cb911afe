"""`infctl cluster token`: make, list and revoke the tokens of `join` and `login`."""

from contextlib import suppress
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.options import AllowUnsafeEtcd, ClusterFlags, TableFormat, check_output
from infctl.cli.output.records import print_document
from infctl.cli.progress import parse_duration
from infctl.cli.runner import run_async
from infctl.cli.tree import LazyGroup, leaf
from infctl.client.connect import open_cluster
from infctl.client.diagnose.cluster_doctor import require_safe_roles
from infctl.client.hosts import api
from infctl.client.hosts.tokens import create_token, list_tokens, revoke_token
from infctl.client.ops.identities import require_controls
from infctl.domain.errors import NodeUnreachable, UsageError
from infctl.domain.ids import check_name
from infctl.store.records.access import HOST_KINDS, USER_KINDS
from infctl.store.stamp import text_of

NEW = """Print a new token. KIND is worker or control for a host, and viewer, operator or admin for a person.

A token with --name works once, and only for that name. A token for a person needs --name. Guard a control token
well: whoever joins with it gets the CA's key.

\b
Examples:
  infctl cluster token new worker --ttl 30d
  infctl cluster token new operator --name amy
"""
LIST = """List the tokens, without their secrets.

\b
Examples:
  infctl cluster token ls
"""
REVOKE = """Revoke a token. Hosts and people that have used it keep their access until `infctl delete` removes them.

\b
Examples:
  infctl cluster token revoke 3f2a9c01b7de
"""


def command() -> Any:
    commands = {
        "new": ("Print a new token.", lambda: leaf("new", new, NEW)),
        "ls": ("List the tokens.", lambda: leaf("ls", ls, LIST)),
        "revoke": ("Revoke a token.", lambda: leaf("revoke", revoke, REVOKE)),
    }
    synonyms = {"create": "new", "list": "ls", "delete": "revoke"}
    return LazyGroup(
        "token", help="Manage tokens for join and login.", synonyms=synonyms, sections={"Commands": commands}
    )


def new(
    cluster_flags: ClusterFlags,
    kind: Annotated[str, typer.Argument(metavar="KIND", show_default=False)],
    name: Annotated[str, typer.Option("--name", metavar="NAME", help="The only host or person who may use it.")] = "",
    ttl: Annotated[str, typer.Option("--ttl", metavar="TIME", help="How long it is valid.")] = "24h",
    allow_unsafe_etcd: AllowUnsafeEtcd = False,
) -> None:
    if kind not in HOST_KINDS + USER_KINDS:
        raise UsageError(f"unknown kind {kind!r}", hint=f"use {', '.join(HOST_KINDS + USER_KINDS)}")
    if name:
        check_name(name, "--name")
    elif kind in USER_KINDS:
        raise UsageError("a person's token needs --name")
    seconds = parse_duration(ttl, "--ttl", max_days=365)
    target = cluster_flags.resolve()

    async def create() -> None:
        async with open_cluster(target) as (store, keys):
            controls = await require_controls(store, keys)
            if target.tls is None or target.tls.ca is None:
                raise UsageError(f"{target.origin} names no CA", hint="use the context that init or login has saved")
            if not allow_unsafe_etcd:
                await require_safe_roles(target, [kind])
            ca = target.tls.ca.read_text()
            names = []
            with suppress(NodeUnreachable):  # the token still has the addresses
                names = (await api.call(controls, ca, "info")).cluster.gateway_names
            token = await create_token(store, keys, kind, controls, ca, gateway_names=names, name=name, ttl=seconds)
            io.out(token.text)

    run_async(create())


def ls(cluster_flags: ClusterFlags, output: TableFormat = "table") -> None:
    check_output(output, "table", "json", "yaml")

    async def read() -> list[dict[str, Any]]:
        async with open_cluster(cluster_flags.resolve()) as (store, keys):
            return await list_tokens(store, keys)

    tokens = [
        {"id": token["id"], "kind": token["kind"], "name": token["name"], "expires": text_of(token["expires"] * 1000)}
        for token in sorted(run_async(read()), key=lambda token: token["expires"])
    ]
    print_document({"items": tokens}, output)


def revoke(
    cluster_flags: ClusterFlags, token_id: Annotated[str, typer.Argument(metavar="ID", show_default=False)]
) -> None:
    async def delete() -> None:
        async with open_cluster(cluster_flags.resolve()) as (store, keys):
            await revoke_token(store, keys, token_id)

    run_async(delete())
    io.out(f"token {token_id} revoked")
