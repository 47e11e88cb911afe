"""`infctl debug`: collect diagnostics for a bug report."""

from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from infctl.cli import io
from infctl.cli.options import ClusterFlags, OutputFile
from infctl.cli.runner import run_async
from infctl.cli.tree import LazyGroup, leaf
from infctl.client.diagnose.support_bundle import collect, write
from infctl.config.replace_file import open_export
from infctl.view.humanize import size

HELP = "Collect diagnostics for a bug report."

BUNDLE = """Write a tar.gz with the cluster's objects, events, intents, incidents and `infctl doctor` report.

It also has each host's settings, and the journals of infctl's services and etcd. Other hosts send theirs only for an
operator. A warning names each host that is missing: run the command there with sudo, which works without etcd.

It contains no prompts, responses, keys or engine logs; environment values and secret arguments are redacted. It does
contain names and addresses, so review it before sharing.

\b
Examples:
  infctl debug bundle
  infctl debug bundle -f /tmp/cluster.tar.gz && tar -tzf /tmp/cluster.tar.gz
"""


def command() -> Any:
    commands = {"bundle": ("Write a diagnostic bundle.", lambda: leaf("bundle", bundle, BUNDLE))}
    return LazyGroup(
        "debug", help=HELP, synonyms={"dump": "bundle", "collect": "bundle"}, sections={"Commands": commands}
    )


def bundle(
    cluster_flags: ClusterFlags,
    file: OutputFile = "",
) -> None:
    run_async(_bundle(file, cluster_flags))


async def _bundle(file: str, cluster_flags: ClusterFlags) -> None:
    cluster_target = cluster_flags.resolve()
    files = await collect(cluster_target)
    folder = f"infctl-{cluster_target.cluster}-{datetime.now(UTC):%Y%m%dT%H%M%SZ}"
    path = Path(file or f"{folder}.tar.gz")
    with open_export(path) as archive:
        write(files, folder, archive)
    for missing in files["about.json"]["missing"]:
        io.err(f"warning: missing from the bundle: {io.printable(missing)}")
    io.out(f"{path}  {size(path.stat().st_size)}")
