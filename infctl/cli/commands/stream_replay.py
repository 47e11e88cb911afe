"""`infctl streams export` and `replay`: verify that another group continues a stream with the same tokens."""

from pathlib import Path
from typing import Annotated

import typer

from infctl.cli import io
from infctl.cli.arguments import parse_stream_id
from infctl.cli.options import ClusterFlags
from infctl.cli.progress import parse_target
from infctl.cli.runner import run_async
from infctl.client.connect import open_cluster
from infctl.client.diagnose.replay import build_export, read_export, text_of
from infctl.client.diagnose.replay import replay as run
from infctl.client.query.streams import fetch_details
from infctl.config.replace_file import open_export
from infctl.config.security.read_api import read_token
from infctl.domain.errors import InfctlError, UsageError

EXPORT = """Save a stream's prompt, tokens and request parameters to a file for `infctl streams replay`.

The file is created with mode 0600. This requires the gateway's admin token, and the access is recorded as an event.

\b
Examples:
  infctl streams export r2al5f53qngelmatlhozgahjxy4
  infctl streams export r2al5f53qngelmatlhozgahjxy4 -f slow.json
"""
REPLAY = """Continue a saved stream on a group and compare the output with the original.

The prompt and the tokens up to --at are sent, as after a fault, with priority batch. Exit code 0: the tokens match; 1:
they differ, which is expected if the group is not deterministic.

\b
Examples:
  infctl streams replay slow.json --on group/llama-b
  infctl streams replay slow.json --on group/llama-b --at 0
"""


def export(
    cluster_flags: ClusterFlags,
    stream: Annotated[str, typer.Argument(metavar="stream/ID", show_default=False)],
    file: Annotated[str, typer.Option("-f", "--filename", metavar="FILE", help="Output file. Default: ID.json.")] = "",
) -> None:
    run_async(_export(parse_stream_id(stream), file, cluster_flags))


async def _export(stream: str, file: str, cluster_flags: ClusterFlags) -> None:
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        details, *others = await fetch_details(store, keys, cluster_target, stream, content=True)
    if others:
        names = ", ".join(choice.record.stream for choice in (details, *others))
        raise UsageError(f"stream/{stream} has several choices", reason="Ambiguous", hint=f"name one: {names}")
    assert details.info is not None
    stream_export = build_export(details.record, details.info)
    path = Path(file or f"{details.record.stream}.json")
    with open_export(path) as output:
        output.write(text_of(stream_export).encode())
    io.out(f"{path}  {len(stream_export.status.token_ids)} tokens, {stream_export.status.phase}")


def replay(
    cluster_flags: ClusterFlags,
    file: Annotated[str, typer.Argument(metavar="FILE", show_default=False)],
    on: Annotated[str, typer.Option("--on", metavar="group/NAME", help="Group to replay on.")],
    at: Annotated[int, typer.Option("--at", metavar="N", help="Resume after N tokens. Default: half.")] = -1,
    key_file: Annotated[
        str, typer.Option("--key-file", metavar="FILE", help="File with an API key, if the gateway requires one.")
    ] = "",
) -> None:
    group = parse_target(on, "group").partition("/")[2]
    run_async(_replay(file, group, None if at == -1 else at, key_file, cluster_flags))


async def _replay(file: str, group: str, at: int | None, key_file: str, cluster_flags: ClusterFlags) -> None:
    stream_export = read_export(Path(file))
    key = read_token(Path(key_file)).decode() if key_file else ""
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        comparison = await run(store, keys, cluster_target, stream_export, group, at, key)
    if comparison.differs is None:
        io.out(f"all {comparison.tokens} tokens after token {comparison.at} match on group/{group}")
        return
    expected, actual = ("end of stream" if token is None else f"id {token}" for token in comparison.differs)
    raise InfctlError(
        f"group/{group} produced {actual} at token {comparison.at + comparison.tokens}, expected {expected}",
        reason="Differs",
        hint=f"the stream's recovery contract was {stream_export.spec.contract}",
    )
