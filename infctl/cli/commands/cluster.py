"""`infctl cluster`: set up hosts under systemd, and keep the cluster alive."""

import asyncio
import signal
import sys
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.commands import cluster_config, cluster_token
from infctl.cli.commands.cluster_backup import RESTORE, SNAPSHOT, restore, snapshot
from infctl.cli.commands.cluster_config import parse_setting
from infctl.cli.confirmation import warn_downtime
from infctl.cli.host_changes import Address, Force, Name, change_host, check_address, confirm_on_host
from infctl.cli.options import ClusterFlags, Confirm, DryRun, TableFormat, check_output
from infctl.cli.output.records import print_document
from infctl.cli.progress import print_progress
from infctl.cli.runner import run_async
from infctl.cli.token_input import Control, TokenArgument, TokenFile, read_token
from infctl.cli.tree import LazyGroup, leaf
from infctl.client.diagnose.cluster_status import read_status
from infctl.client.hosts import purge, setup, sglang
from infctl.client.hosts.agent import Agent
from infctl.client.hosts.leave import leave as leave_cluster
from infctl.client.hosts.leave import plan_leave
from infctl.client.hosts.settings_edit import CLUSTER_KEYS
from infctl.client.hosts.state import (
    CLIENT_PORT,
    FOLDER,
    ClusterInfo,
    read_state,
    require_root,
    require_state,
)
from infctl.client.hosts.tokens import parse_token
from infctl.client.hosts.upgrade import upgrade as upgrade_host
from infctl.config.host_address import in_url
from infctl.config.node_defaults import default_node_name
from infctl.domain.errors import Conflict, StoreUnavailable
from infctl.domain.ids import check_name

INIT = """Start a new cluster on this host.

It sets up a CA, and runs etcd, a node daemon and a gateway under systemd. You get an admin's context and a first API
key, and the command prints how to add hosts. It needs root, and can be run again after any failure, or with other
flags. If infctl is installed in a home folder, it is copied to /opt/infctl, where the services can read it.

\b
Examples:
  sudo "$(command -v infctl)" cluster init
  infctl cluster init --address 10.0.0.1 --gateway-name llm.example.com
"""
JOIN = """Add this host to a cluster.

With a control token it also runs etcd and a gateway, and holds the CA's key. Three control hosts survive the loss of
one. The command needs root, and can be run again after any failure. Other users of the host can see a command's
arguments, so prefer --token-file there.

\b
Examples:
  infctl cluster join --token-file worker.token
"""
STATUS = """Show members, quorum, certificates and snapshots.

It exits with 3 if etcd has no quorum, that is, if no majority of its members is up.

\b
Examples:
  infctl cluster status -o json
"""
UPGRADE = """Upgrade this host's services.

Install the new version, and run this command with sudo: first on each control host, and then on the workers. It
validates the configuration and restarts one service at a time. Engines and streams continue. If a service fails to
start, all of this host's services go back to the old version.

\b
Examples:
  sudo "$(command -v infctl)" cluster upgrade
"""
LEAVE = """Clean up a host that was removed.

Run `infctl delete node/NAME` first. This stops the host's engines and services, and deletes its keys, configuration and
etcd data. Models and the request history stay, and so do the snapshots, with the CA's key that a restore needs.

On the last control host, it takes a snapshot and ends the cluster. That is refused while the cluster has other hosts.

With --purge it also deletes the copies of infctl and SGLang that init or join has installed, and lists what stays. That
works on a host that has left earlier, too.

\b
Examples:
  infctl cluster leave --confirm gpu-3
  infctl cluster leave --purge --confirm gpu-3
"""
AGENT = """Run the service that renews certificates and applies settings.

systemd starts it as infctl-cluster. On a control host it also serves joins and takes snapshots.

\b
Examples:
  infctl cluster agent
"""


InstallSglang = Annotated[
    bool, typer.Option("--install-sglang", help="Also install SGLang for the engines; it takes minutes and gigabytes.")
]


def command() -> Any:
    pages: dict[Callable[..., None], str] = {
        init: INIT, join: JOIN, status: STATUS, upgrade: UPGRADE, snapshot: SNAPSHOT, restore: RESTORE, leave: LEAVE,
        agent: AGENT,
    }  # fmt: skip
    commands: dict[str, tuple[str, Callable[[], Any]]] = {
        function.__name__: (page.partition("\n")[0], partial(leaf, function.__name__, function, page))
        for function, page in pages.items()
    }
    commands["token"] = ("Manage tokens for join and login.", cluster_token.command)
    commands["config"] = (cluster_config.SUMMARY, cluster_config.command)
    summary = "Set up, upgrade and back up a cluster under systemd."
    return LazyGroup(
        "cluster", help=summary, synonyms={"create": "init", "reset": "leave"}, sections={"Commands": commands}
    )


def _set_up[T](
    work: Callable[[setup.HostOptions], Awaitable[T]], options: setup.HostOptions, *, install_sglang: bool
) -> T:
    """SGLang comes after all checks, and before the host can be given a replica."""
    if install_sglang:
        sglang.check(print_progress)
    if install_sglang and not options.dry_run:
        change_host(lambda: work(replace(options, dry_run=True, on_progress=lambda _: None)))
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that pip ends too
        sglang.install(print_progress)
    return change_host(lambda: work(options))


def init(
    context: typer.Context,
    name: Name = "",
    address: Address = "",
    cluster: Annotated[str, typer.Option("--cluster", metavar="NAME", help="The cluster's name.")] = "default",
    gateway_names: Annotated[
        list[str] | None,
        typer.Option(
            "--gateway-name",
            metavar="HOST",
            help="A name or address by which clients reach the gateways; it goes into their certificates. Repeatable.",
        ),
    ] = None,
    lifetime: Annotated[
        str,
        typer.Option(
            "--certificate-lifetime",
            metavar="TIME",
            help="Lifetime of the hosts' certificates, which are renewed halfway.",
        ),
    ] = "90d",
    interval: Annotated[
        str,
        typer.Option(
            "--snapshot-interval",
            metavar="TIME",
            help="Time between etcd snapshots. Each control host keeps the last five.",
        ),
    ] = "12h",
    install_sglang: InstallSglang = False,
    dry_run: DryRun = False,
    force: Force = False,
) -> None:
    def is_given(parameter: str) -> bool:
        source = context.get_parameter_source(parameter)
        return source is not None and source.name == "COMMANDLINE"

    settings = ClusterInfo(
        name=check_name(cluster, "--cluster"),
        controls=[],
        certificate_seconds=parse_setting("certificateLifetime", lifetime, "--certificate-lifetime"),
        snapshot_seconds=parse_setting("snapshotInterval", interval, "--snapshot-interval"),
        gateway_names=parse_setting("gatewayNames", ",".join(gateway_names or ()), "--gateway-name"),
    )
    keys = {"gateway_names": "gatewayNames", "lifetime": "certificateLifetime", "interval": "snapshotInterval"}
    given = {key: getattr(settings, CLUSTER_KEYS[key]) for parameter, key in keys.items() if is_given(parameter)}
    require_root()
    if is_given("cluster") and (existing := read_state()) and existing.cluster.name != cluster:
        raise Conflict(f"this host's cluster is named {existing.cluster.name}", hint="a name cannot be changed")
    options = setup.HostOptions(name, check_address(address), dry_run, force, print_progress)
    if tokens := _set_up(partial(setup.init, cluster=settings), options, install_sglang=install_sglang):
        run_async(setup.apply_flags(given, print_progress))
        state = require_state()
        io.out(f"The gateway is at https://{in_url((*state.cluster.gateway_names, state.address)[0])}:{CLIENT_PORT}")
        io.out(f"Its CA is {FOLDER}/ca.pem, and a first API key is in {setup.FIRST_KEY}")
    for token in tokens:
        io.out(f"\nTo add a {token.kind} host within 24 hours, run there:\n  infctl cluster join {token.text}")
    if tokens:
        io.out('\nRun it as root. If sudo does not find infctl, begin with: sudo "$(command -v infctl)"')


def join(
    token: TokenArgument = "",
    token_file: TokenFile = "",
    control: Control = "",
    name: Name = "",
    address: Address = "",
    install_sglang: InstallSglang = False,
    dry_run: DryRun = False,
    force: Force = False,
) -> None:
    parsed = parse_token(read_token(token, token_file), control)
    options = setup.HostOptions(name or parsed.name, check_address(address), dry_run, force, print_progress)
    _set_up(partial(setup.join, token=parsed), options, install_sglang=install_sglang)


def status(cluster_flags: ClusterFlags, output: TableFormat = "table") -> None:
    check_output(output, "table", "json", "yaml")
    document = run_async(read_status(cluster_flags.resolve()))
    if output == "table" and document["quorum"]:
        voters = [member["state"] for member in document["members"] if member["state"] != "joining"]
        spare = max(0, (len(voters) - 1) // 2 - voters.count("down"))
        io.out(f"etcd has a quorum, and can lose {spare} of these members:")
    print_document(document, output)
    if not document["quorum"]:
        hint = "start the members that are down; see docs/operate/runbooks/etcd-member.md"
        raise StoreUnavailable(f"no quorum can be reached: {document['problem']}", hint=hint)


def upgrade(dry_run: DryRun = False, force: Force = False) -> None:
    change_host(lambda: upgrade_host(require_state(), print_progress, dry_run=dry_run, force=force))


def leave(
    confirm: Confirm = "",
    force: Annotated[
        bool,
        typer.Option("--force", help="Leave even if the cluster still needs this host, or cannot be reached."),
    ] = False,
    purges: Annotated[
        bool, typer.Option("--purge", help="Also delete the programs that init or join has installed.")
    ] = False,
    dry_run: DryRun = False,
) -> None:
    require_root()
    state = read_state() if purges else require_state()
    if state:
        warn_downtime(run_async(plan_leave(state, force=force)))
    else:
        purge.check_unused()
    consequence = " This ends the cluster." if state and not state.other_controls else ""
    for path in purge.list_installed() if purges else ():
        io.err(io.printable(f"--purge deletes {path}"))
    if dry_run:
        if state:
            io.out(f"would stop the engines of {state.name} and delete its data.{consequence}")
        return
    if state:
        confirm_on_host(f"Stop this host's engines and delete its data?{consequence}", state.name, confirm)
        change_host(lambda: leave_cluster(state, print_progress, force=force))
        io.out(f"{state.name} has left the cluster")
    else:
        confirm_on_host("Delete these programs?", default_node_name(), confirm)
    if purges:
        for path in change_host(lambda: asyncio.to_thread(purge.purge)):
            io.out(io.printable(f"kept {path}"))
        io.out("the programs that infctl has installed are removed")


def agent() -> None:
    run_async(Agent(io.err).run())
