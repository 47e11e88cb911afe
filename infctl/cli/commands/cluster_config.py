"""`infctl cluster config`: show, compare and change the settings of all hosts."""

from pathlib import Path
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.options import ClusterFlags, DryRun, TableFormat, check_output
from infctl.cli.output.records import print_document
from infctl.cli.progress import parse_duration, print_progress
from infctl.cli.runner import run_async
from infctl.cli.tree import LazyGroup, leaf
from infctl.client.connect import open_cluster
from infctl.client.hosts import settings_edit
from infctl.client.hosts.settings_rollout import change_settings, read_settings
from infctl.client.ops.auth_certs import parse_address
from infctl.client.ops.identities import list_identities, require_controls
from infctl.config.validation.yaml_source import read_file
from infctl.domain.errors import UsageError
from infctl.view.doctor.settings_checks import find_differences

MIN_CERTIFICATE_SECONDS = 60.0  # half of it must hold several tries to renew
SUMMARY = "Show and change the settings of all hosts."

SHOW = """Show the cluster's settings, without the content of files.

\b
Examples:
  infctl cluster config show
"""
DIFF = """Show the settings in which hosts differ.

That includes what was edited in a host's own gateway.yaml or node.yaml.

\b
Examples:
  infctl cluster config diff
"""
SET = """Change settings on all hosts, without cutting a stream.

KEY is gateway.KEY or node.KEY for a key of gateway.yaml or node.yaml, or else gatewayNames, certificateLifetime or
snapshotInterval. Separate the entries of a list with commas. For a key that names a file, @FILE copies that file to the
hosts that need it.

One host after another validates the settings and restarts its services. If one fails, all hosts go back to
the old settings.

\b
Examples:
  infctl cluster config set gateway.workers=4
  infctl cluster config set gateway.tls.cert=@chain.pem gateway.tls.key=@key.pem
  infctl cluster config set node.hub.tokenFile=@hf.token
"""
UNSET = """Remove settings, so that each host's own file or the default applies.

\b
Examples:
  infctl cluster config unset gateway.tls.cert gateway.tls.key
"""


def command() -> Any:
    commands = {
        "show": ("Show the cluster's settings.", lambda: leaf("show", show, SHOW)),
        "diff": ("Show where hosts differ.", lambda: leaf("diff", diff, DIFF)),
        "set": ("Change settings on all hosts.", lambda: leaf("set", set_values, SET)),
        "unset": ("Remove settings.", lambda: leaf("unset", unset, UNSET)),
    }
    return LazyGroup("config", help=SUMMARY, synonyms={"get": "show", "ls": "show"}, sections={"Commands": commands})


def show(cluster_flags: ClusterFlags, output: TableFormat = "table") -> None:
    check_output(output, "table", "json", "yaml")

    async def read() -> dict[str, Any]:
        async with open_cluster(cluster_flags.resolve()) as (store, keys):
            return settings_edit.list_values((await read_settings(store, keys)).record)

    items = [{"key": key, "value": settings_edit.format_value(key, value)} for key, value in run_async(read()).items()]
    print_document({"apiVersion": "infctl/v1", "kind": "SettingList", "items": items}, output)


def diff(cluster_flags: ClusterFlags, output: TableFormat = "table") -> None:
    check_output(output, "table", "json", "yaml")

    async def read() -> dict[str, dict[str, list[str]]]:
        async with open_cluster(cluster_flags.resolve()) as (store, keys):
            await require_controls(store, keys)
            return find_differences(await list_identities(store, keys))

    items = [
        {"key": key, "value": value, "hosts": " ".join(hosts) if output == "table" else hosts}
        for key, hosts_by_value in run_async(read()).items()
        for value, hosts in hosts_by_value.items()
    ]
    if not items and output == "table":
        io.out("all hosts have the same settings")
    print_document({"apiVersion": "infctl/v1", "kind": "SettingDifferenceList", "items": items}, output)


def parse_setting(key: str, text: str, name: str = "") -> Any:
    """`name` is the flag that has given it, if any. Raises UsageError or ConfigError."""
    name = name or key
    if key == "gatewayNames":
        hosts = filter(None, map(str.strip, text.lower().split(",")))
        return [str(parse_address(name.lstrip("-"), host).value) for host in hosts]
    if key in settings_edit.CLUSTER_KEYS:
        seconds = parse_duration(text, name, max_days=365)
        if key == "certificateLifetime" and seconds < MIN_CERTIFICATE_SECONDS:
            raise UsageError(f"{name}: it must be at least a minute")
        return seconds
    names_file = settings_edit.find_type(key) is str and key.endswith(("File", ".cert", ".key", ".ca", ".clientCa"))
    if names_file and text.startswith("@"):
        return settings_edit.SharedFile(read_file(Path(text[1:]).expanduser()))
    if names_file and not text.startswith("/"):  # it may be the secret itself, so it is not repeated
        raise UsageError(
            f"{key} names a file", hint="write @FILE to copy one to the hosts, or a path that they all have"
        )
    return settings_edit.parse_value(key, text)


def _change(cluster_flags: ClusterFlags, changes: dict[str, Any], *, dry_run: bool) -> None:
    async def change() -> None:
        async with open_cluster(cluster_flags.resolve()) as (store, keys):
            await change_settings(store, keys, changes, print_progress, dry_run=dry_run)

    run_async(change())


def set_values(
    cluster_flags: ClusterFlags,
    assignments: Annotated[list[str], typer.Argument(metavar="KEY=VALUE...", show_default=False)],
    dry_run: DryRun = False,
) -> None:
    changes = {}
    for assignment in assignments:
        key, equals, text = assignment.partition("=")
        if not equals:
            raise UsageError("each argument must be KEY=VALUE", hint="for example gateway.workers=4")
        if key in changes:
            raise UsageError(f"{key} is given twice")
        changes[key] = parse_setting(key, text)
    _change(cluster_flags, changes, dry_run=dry_run)


def unset(
    cluster_flags: ClusterFlags,
    names: Annotated[list[str], typer.Argument(metavar="KEY...", show_default=False)],
    dry_run: DryRun = False,
) -> None:
    for key in names:
        if key in settings_edit.CLUSTER_KEYS:
            raise UsageError(f"{key} always has a value", hint="change it with infctl cluster config set")
        settings_edit.find_type(key)
    _change(cluster_flags, dict.fromkeys(names), dry_run=dry_run)
