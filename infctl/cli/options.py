"""Options shared by several commands."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated

import typer

from infctl.domain.errors import UsageError
lazy from infctl.client.connect import ClusterTarget, find_cluster, is_update_due
lazy from infctl.client.hosts.follow_controls import follow_controls
lazy from infctl.client.hosts.login import update_endpoints


class Output(StrEnum):
    TABLE = "table"
    WIDE = "wide"
    JSON = "json"
    JSONL = "jsonl"
    YAML = "yaml"
    NAME = "name"


@dataclass
class ClusterFlags:
    """The options that select a cluster. `tree.leaf` adds them to each command that takes `cluster_flags`."""

    endpoints: Annotated[
        str, typer.Option("--endpoints", metavar="HOST:PORT,...", help="etcd endpoints; overrides INFCTL_ENDPOINTS.")
    ] = ""
    context: Annotated[str, typer.Option("--context", metavar="NAME", help="Context from config.toml to use.")] = ""
    cluster: Annotated[str, typer.Option("--cluster", metavar="NAME", help="Cluster name in etcd.")] = ""

    def resolve(self) -> ClusterTarget:
        """Find the cluster. Raises UsageError or ConfigError."""
        target = find_cluster(self.endpoints, self.context, self.cluster)
        if (folder := target.login_folder) is None:
            return target
        if is_update_due(folder):
            update_endpoints(folder)
            target = find_cluster(self.endpoints, self.context, self.cluster)
        return follow_controls(target, folder)


Labels = Annotated[
    str, typer.Option("-l", "--selector", metavar="KEY=VALUE,...", help="Select nodes by label (set in node.yaml).")
]

Reason = Annotated[str, typer.Option("-m", "--reason", metavar="TEXT", help="Reason, recorded in the audit log.")]
Yes = Annotated[bool, typer.Option("--yes", help="Skip the y/N prompt.")]
AllowUnsafeEtcd = Annotated[
    bool, typer.Option("--allow-unsafe-etcd", help="Add a viewer or operator although this etcd shows them prompts.")
]
Confirm = Annotated[str, typer.Option("--confirm", metavar="NAME", help="Confirm by name where --yes is not enough.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Show what would happen without changing anything.")]
Pool = Annotated[str, typer.Argument(metavar="pool/NAME", show_default=False)]
Wait = Annotated[bool, typer.Option("--wait/--no-wait", " /--detach", help="Wait until it is ready.")]
Timeout = Annotated[str, typer.Option("--timeout", metavar="TIME", help="Timeout, e.g. 90s or 15m.")]
BelowMin = Annotated[bool, typer.Option("--allow-below-min", help="Proceed even if the pool drops below minReady.")]
Format = Annotated[Output, typer.Option("-o", "--output", help="Output format.")]
TableFormat = Annotated[str, typer.Option("-o", "--output", metavar="table|json|yaml", help="Output format.")]
TextFormat = Annotated[str, typer.Option("-o", "--output", metavar="text|json|yaml", help="Output format.")]
OutputFile = Annotated[
    str, typer.Option("-f", "--filename", metavar="FILE", help="Output file. Default: a new file in this directory.")
]
InputFiles = Annotated[
    list[str], typer.Option("-f", "--filename", metavar="FILE", help="File, directory, or - for stdin. Repeatable.")
]
NvmlLibrary = Annotated[
    str, typer.Option("--nvml-library", metavar="FILE", help="Path to libnvidia-ml.so.1, to override the default.")
]
Mounts = Annotated[
    list[str] | None,
    typer.Option(
        "--mount",
        metavar="SRC[:DST][:rw]",
        help="Mount a host path in the container; read-only without :rw. Repeatable.",
    ),
]
KvStoreFolder = Annotated[
    str | None,
    typer.Option(
        "--kv-store",
        metavar="DIR",
        help="Share the KV cache through this folder, so that streams resume sooner after a crash.",
    ),
]
NoHeaders = Annotated[bool, typer.Option("--no-headers", help="Omit the header row.")]


def check_output(output: str, *formats: str) -> None:
    """Raise UsageError unless `output` is one of `formats`."""
    if output not in formats:
        raise UsageError(f"unknown output format {output!r}", hint=f"one of: {', '.join(formats)}")
