"""`infctl logs`: print a group's engine log, fetched from its node daemon."""

from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.arguments import parse_objects
from infctl.cli.options import ClusterFlags
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.api.daemon import open_daemon
from infctl.client.connect import open_cluster
from infctl.client.query.logs import choose_launch, find_source, summarize_launch
from infctl.domain.errors import UsageError
from infctl.domain.ids import check_name
from infctl.view.kinds import Kind

HELP = """Print the engine log of a group's current launch, its previous launch or a named one.

Log lines go to stdout; the launch ID and its exit status go to stderr. The log comes from the read-only API of the
group's owner, or with --host from another of its hosts, which has the logs of its own ranks. Set the API token with
INFCTL_READ_TOKEN_FILE or the context's read_token_file. The last ten launches of each group are kept.

\b
Examples:
  infctl logs group/llama-a
  infctl logs group/llama-a --previous
  infctl logs group/llama-a -f -n 20
  infctl logs group/llama-a --launch llama-a-7kq2m5xd
  infctl logs group/llama-a --host gpu-02
"""


def command() -> Any:
    return leaf("logs", logs, HELP)


def logs(
    cluster_flags: ClusterFlags,
    group: Annotated[str, typer.Argument(metavar="group/NAME", show_default=False)],
    previous: Annotated[bool, typer.Option("-p", "--previous", help="Use the last launch that ended.")] = False,
    launch: Annotated[str, typer.Option("--launch", metavar="LAUNCH", help="Use this launch.")] = "",
    host: Annotated[
        str, typer.Option("--host", metavar="NODE", help="Host of a multi-host group. Default: the owner.")
    ] = "",
    lines: Annotated[
        int, typer.Option("-n", "--lines", metavar="LINES", min=0, max=10000, help="Number of trailing lines.")
    ] = 200,
    follow: Annotated[bool, typer.Option("-f", "--follow", help="Follow the log until the launch ends.")] = False,
) -> None:
    if "/" not in group:
        raise UsageError(f"{group!r} is not an address", hint=f"infctl logs group/{group}")
    ((kind, names),) = parse_objects([group]).items()
    if kind is not Kind.GROUP:
        raise UsageError(f"{group} has no engine log", hint="infctl logs group/NAME")
    if previous and launch:
        raise UsageError("--previous cannot be combined with --launch", hint="pass only one of them")
    node = check_name(host.removeprefix("node/"), "host") if host else ""
    run_async(_logs(names[0], node, previous, launch, lines, follow, cluster_flags))


async def _logs(
    group: str, host: str, previous: bool, launch: str, lines: int, follow: bool, cluster_flags: ClusterFlags
) -> None:
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        source = await find_source(store, keys, group, host)
    if source.lease is None:
        raise source.unreachable_error()
    async with open_daemon(source.lease, cluster_target) as api:
        launch_info = await choose_launch(api, source, previous=previous, launch=launch)
        location = f"{launch_info.log} on node/{source.node}" if launch_info.log else "no output"
        io.err(io.printable(f"{summarize_launch(launch_info)}; {location}"))
        warned = False
        async for text, cut in api.log(group, launch_info.launch, lines, follow=follow):
            if cut and not warned:
                warned = True
                io.err("earlier lines omitted: a response is limited to 1 MiB")
            io.out(io.printable(text), end="")
            if follow:
                io.flush()
        if follow:
            final_info = await choose_launch(api, source, launch=launch_info.launch)
            if final_info.state == "ended" and final_info != launch_info:
                io.err(io.printable(summarize_launch(final_info)))
