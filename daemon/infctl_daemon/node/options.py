"""What a node daemon is started with: its flags, and the settings that come of flags, environment and file."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from infctl.config.host_address import LOOPBACK, host_address
from infctl.config.node_defaults import RUN_DIR, STATE_DIR, default_node_name
from infctl.config.store_tls import check_files
from infctl.domain.errors import ConfigError
from infctl.domain.ids import check_name
from infctl_daemon.node.agent import Settings
from infctl_daemon.node.api_options import read_api
from infctl_daemon.node.context import HubSettings
from infctl_daemon.node.gpu_parts import GpuSettings
from infctl_daemon.runtime.etcd_options import add_etcd_options, find_etcd

if TYPE_CHECKING:
    from infctl.config.node import NodeConfig

COMMANDS = """\
commands:
  run                   supervise (also without this word)
  check-config [FILE]   say what is wrong with the settings, or every value and where it comes from
  install               write the systemd unit and a first configuration (--print: only show them)
"""


def read_arguments(argv: Sequence[str]) -> argparse.Namespace:
    """Of `run`."""
    parser = argparse.ArgumentParser(
        prog="infctl-noded",
        description="Supervises the worker groups of this host.",
        epilog=COMMANDS,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add_options(parser)
    parser.add_argument(
        "--once",
        action="store_true",
        help="look once, say what would be done, do nothing; exit 0: nothing to do, 1: something is",
    )
    return parser.parse_args(argv)


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--config", metavar="node.yaml", help="settings; an argument below wins over the file")
    add_etcd_options(parser)
    parser.add_argument("--cluster")
    parser.add_argument("--node", help="this host's name in the cluster")
    parser.add_argument(
        "--address", metavar="IP", help="engines listen here, other hosts reach them (default 127.0.0.1)"
    )
    parser.add_argument(
        "--advertise", metavar="IP", default="", help="gateways reach our engines there, not at --address: over a relay"
    )
    parser.add_argument("--state-dir", type=Path, help="kept over restarts: generations, logs of engines")
    parser.add_argument("--run-dir", type=Path, help="not kept over a reboot: key files")
    parser.add_argument(
        "--stop-groups-on-exit",
        action="store_const",
        const=True,
        help="end the engines when the daemon ends; else they run on, and the next daemon takes them over",
    )
    parser.add_argument(
        "--simulated-gpus",
        type=int,
        default=0,
        metavar="N",
        help="watch N GPUs that are not there: for trials and drills",
    )
    parser.add_argument("--log-level", choices=["debug", "info", "warning", "error"], help="default: info")
    parser.add_argument("--read-api", metavar="HOST:PORT", help="the read-only API (default 127.0.0.1:8070)")


def find_settings(args: argparse.Namespace) -> Settings:
    """Arguments over the environment over the file over defaults. Raises ConfigError or UsageError."""
    config: NodeConfig | None = None
    if args.config:
        # pydantic takes a fifth of a second to load, and a start by flags alone does not need it
        from infctl.config.daemon_file import load_config
        from infctl.config.node import NodeConfig

        config = load_config(NodeConfig, args.config)
    found = Settings(
        etcd=find_etcd(args, config),
        cluster=check_name(args.cluster or (config.cluster if config else "default"), "cluster"),
        node=check_name(args.node or (config.node if config else default_node_name()), "node"),
        address=chosen_address(args, config),
        advertise=advertised(args.advertise),
        state_dir=Path(args.state_dir or (config.state_dir if config else STATE_DIR)).absolute(),
        run_dir=Path(args.run_dir or (config.run_dir if config else RUN_DIR)).absolute(),
        stop_groups=bool(args.stop_groups_on_exit or (config and config.stop_groups_on_exit)),
        log_level=args.log_level or (config.log_level if config else "info"),
        read_api=read_api(args, config),
        gpu=GpuSettings(simulated=args.simulated_gpus),
    )
    if config is None:
        return found
    return replace(
        found,
        labels=config.labels,
        hub=HubSettings(config.hub.cache_dir, Path(config.hub.token_file) if config.hub.token_file else None),
        engine_tls=check_files(config.engine_tls.files(), "engineTls", "TLS of engines"),
        limits=config.limits,
        container=None if config.container == "auto" else config.container,
        gpu=replace(GpuSettings.of(config.gpu), simulated=args.simulated_gpus),
    )


def advertised(given: str) -> str:
    """Raises ConfigError."""
    try:
        return host_address(given) if given else ""
    except ValueError as error:
        raise ConfigError(f"--advertise: {error}") from None


def chosen_address(args: argparse.Namespace, config: NodeConfig | None) -> str:
    """Raises ConfigError."""
    try:
        return host_address(args.address) if args.address else config.address if config else LOOPBACK
    except ValueError as error:
        raise ConfigError(f"--address: {error}") from None
