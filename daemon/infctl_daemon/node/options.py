"""The node daemon's flags, and the settings resolved from flags, environment and file."""

import argparse
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from infctl.config.host_address import host_address
from infctl.config.node_defaults import GpuSettings, NodeDefaults
from infctl.config.security.tls_files import check_files
from infctl.domain.errors import ConfigError
from infctl.domain.ids import check_name
from infctl.ports.tls import TlsFiles
from infctl_daemon.node.agent import NodeSettings
from infctl_daemon.node.api.options import read_api
from infctl_daemon.node.context import HubSettings
from infctl_daemon.node.groups.cleanup import Cleanup
from infctl_daemon.node.images import ImageSettings
from infctl_daemon.proc.engine_user import EngineUser
from infctl_daemon.runtime.etcd_options import add_etcd_options, find_etcd

if TYPE_CHECKING:
    from infctl.config.daemons.node import NodeConfig

COMMANDS = """\
commands:
  run                   supervise the groups (default)
  check-config [FILE]   report problems in the settings, or print each value and its source
  install               write the systemd unit and an initial configuration (--print: only show them)
"""


def read_arguments(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments of `run`."""
    parser = argparse.ArgumentParser(
        prog="infctl-noded",
        description="Supervise the worker groups on this host.",
        epilog=COMMANDS,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add_options(parser)
    parser.add_argument(
        "--once",
        action="store_true",
        help="dry run: print what would be done and exit (0: nothing to do, 1: actions pending)",
    )
    return parser.parse_args(argv)


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--config", metavar="node.yaml", help="configuration file; flags override it")
    add_etcd_options(parser)
    parser.add_argument("--cluster")
    parser.add_argument("--node", help="this host's name in the cluster")
    parser.add_argument("--address", metavar="IP", help="address that engines listen on (default 127.0.0.1)")
    parser.add_argument(
        "--advertise", metavar="IP", default="", help="engine address for gateways, if it differs from --address"
    )
    parser.add_argument("--state-dir", type=Path, help="directory for persistent state: generations, engine logs")
    parser.add_argument("--run-dir", type=Path, help="directory for key files, cleared on reboot")
    parser.add_argument(
        "--stop-groups-on-exit",
        action="store_const",
        const=True,
        help="stop the engines when the daemon exits; by default the next daemon adopts them",
    )
    parser.add_argument(
        "--simulated-gpus",
        type=int,
        default=0,
        metavar="N",
        help="monitor N simulated GPUs, for trials and drills",
    )
    parser.add_argument(
        "--inherit-env", action="store_true", help="give engines without an image this environment, secrets included"
    )
    parser.add_argument("--log-level", choices=["debug", "info", "warning", "error"], help="default: info")
    parser.add_argument("--owner-only", action="store_true", help="let only this user and root use an API on 127.0.0.1")
    parser.add_argument("--read-api", metavar="HOST:PORT", help="address of the read-only API (default 127.0.0.1:8070)")


def find_settings(args: argparse.Namespace) -> NodeSettings:
    """Resolve flags, then environment, then file, then defaults. Raises ConfigError or UsageError."""
    config: NodeConfig | None = None
    if args.config:
        # pydantic takes a fifth of a second to load, and a start by flags alone does not need it
        from infctl.config.daemons.load import load_config
        from infctl.config.daemons.node import NodeConfig

        config = load_config(NodeConfig, args.config)
    fallback = config or NodeDefaults()
    settings = NodeSettings(
        etcd=find_etcd(args, config),
        cluster=check_name(args.cluster or fallback.cluster, "cluster"),
        node=check_name(args.node or fallback.node, "node"),
        address=choose_address(args, fallback),
        advertise=check_advertise(args.advertise),
        state_dir=Path(args.state_dir or fallback.state_dir).absolute(),
        run_dir=Path(args.run_dir or fallback.run_dir).absolute(),
        stop_groups=args.stop_groups_on_exit or fallback.stop_groups_on_exit,
        log_level=args.log_level or fallback.log_level,
        read_api=replace(read_api(args, config), owner_only=args.owner_only),
        inherit_env=args.inherit_env,
        gpu=GpuSettings(simulated=args.simulated_gpus),
    )
    if config is None:
        return settings
    return replace(
        settings,
        labels=config.labels,
        other_certificates=tuple(TlsFiles(cert=Path(path)) for path in config.watch_certificates),
        hub=HubSettings(config.hub.cache_dir, Path(config.hub.token_file) if config.hub.token_file else None),
        request_store=config.request_store.load_credentials() if config.request_store.model_fields_set else None,
        images=ImageSettings(config.images.runtime, tuple(config.images.allowed_mounts)),
        engine_tls=check_files(config.engine_tls.files(), "engineTls", "TLS of engines"),
        engine_user=EngineUser.named(config.engine_user),
        cleanup=Cleanup(config.cleanup.after_seconds, config.cleanup.logs),
        limits=config.limits,
        container=None if config.container == "auto" else config.container,
        gpu=GpuSettings(**config.gpu.model_dump(), simulated=args.simulated_gpus),
    )


def check_advertise(address: str) -> str:
    """Raises ConfigError."""
    try:
        return host_address(address) if address else ""
    except ValueError as error:
        raise ConfigError(f"--advertise: {error}") from None


def choose_address(args: argparse.Namespace, config: NodeConfig | NodeDefaults) -> str:
    """Raises ConfigError."""
    try:
        return host_address(args.address) if args.address else config.address
    except ValueError as error:
        raise ConfigError(f"--address: {error}") from None
