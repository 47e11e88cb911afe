"""The gateway's command line, and the settings derived from flags, environment and configuration file."""

import argparse
import os
import re
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from infctl.config.host_pattern import host_pattern
from infctl.config.origin import origin
from infctl.config.security.access import Access
from infctl.domain.errors import ConfigError
from infctl.domain.model import Limits
from infctl.domain.routing.queues.admission import AdmissionLimits
from infctl.ports.request_store import RequestStoreAddress, RequestStoreCredentials
from infctl_daemon.gateway.cli_access import add_access_options, find_access
from infctl_daemon.gateway.cli_tracing import TraceSettings, add_trace_options, find_traces
from infctl_daemon.gateway.history.database import HistorySettings
from infctl_daemon.gateway.journal.budget import BudgetSettings
from infctl_daemon.gateway.journal.token_log import JournalSettings
from infctl_daemon.gateway.request.images import ImageLimits
from infctl_daemon.gateway.request.media import AllowedHosts
from infctl_daemon.gateway.request.options import JournalMode
from infctl_daemon.gateway.request.size_limits import OutputLimits
from infctl_daemon.gateway.resume.response_store import ResponseSettings
from infctl_daemon.gateway.tools.space import ToolSettings
from infctl_daemon.runtime import log
from infctl_daemon.runtime.etcd_options import EtcdTarget, add_etcd_options, find_etcd

if TYPE_CHECKING:
    from infctl.config.daemons.gateway import GatewayConfig

MAX_WORKERS = 32
HANDOVER_SOCKET = "INFCTL_HANDOVER_SOCKET"  # set by the systemd unit
COMMANDS = """\
commands:
  run                   start the gateway (default)
  check-config [FILE]   validate the settings, and show each value and its source

To install the systemd unit, run: infctl-noded install --gateway
"""


def read_arguments(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments of `run`."""
    parser = argparse.ArgumentParser(
        prog="infctl-gateway",
        description="Route requests to SGLang workers, and continue streams when a worker fails.",
        epilog=COMMANDS,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add_options(parser)
    return parser.parse_args(argv)


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--config", help="path to gateway.yaml; flags override it")
    add_etcd_options(parser)
    parser.add_argument("--cluster", help="cluster name (default: default)")
    parser.add_argument("--name", help="this gateway's name (default: host name and port)")
    parser.add_argument("--listen", help="HOST:PORT for clients (default 127.0.0.1:8080)")
    parser.add_argument("--admin", help="HOST:PORT of the read-only admin API (default 127.0.0.1:8081)")
    add_access_options(parser)
    parser.add_argument("--workers", type=int, metavar="N", help="processes that serve clients (default 1)")
    parser.add_argument("--share-port", action="store_true", help="share --listen with other gateways; needs --name")
    parser.add_argument(
        "--replace",
        action="store_true",
        help="take over the ports of the running gateway with this name, which finishes its streams",
    )
    parser.add_argument("--peer", help="HOST:PORT for other gateways (default 127.0.0.1, any port)")
    parser.add_argument(
        "--state-dir", type=Path, help="directory for the request history, routing snapshot and tokenizers"
    )
    parser.add_argument(
        "--snapshot-max-age",
        type=float,
        metavar="SECONDS",
        help="maximum age of a routing snapshot to start from (default 900; 0 disables snapshots)",
    )
    parser.add_argument(
        "--media-url-hosts",
        metavar="HOSTS",
        help="comma-separated hosts whose URLs clients may send as media "
        "(default: none in chats; public ones on /generate and relayed routes)",
    )
    parser.add_argument(
        "--stream-ids",
        choices=["always", "on-request"],
        help="send SSE event ids and comments to every client (default), or only to those that ask",
    )
    parser.add_argument("--default-model", metavar="MODEL", help="model for requests that name none")
    parser.add_argument(
        "--accept-any-model", action="store_true", default=None, help="serve unknown model names with the default model"
    )
    parser.add_argument("--lone-model-takes-any-name", action="store_true", help=argparse.SUPPRESS)  # for infctl serve
    parser.add_argument(
        "--cors-origins", metavar="ORIGINS", help="comma-separated web origins that browsers may call from, or '*'"
    )
    parser.add_argument("--access-log", metavar="FILE", help="append one JSON line for each generation request")
    add_trace_options(parser)
    parser.add_argument("--log-level", choices=["debug", "info", "warning", "error"], help="log level (default: info)")


@dataclass(frozen=True)
class GatewaySettings:
    """Times are in seconds."""

    etcd: EtcdTarget
    request_store: tuple[RequestStoreAddress, RequestStoreCredentials] | None
    cluster: str
    name: str
    listen: tuple[str, int]
    admin: tuple[str, int]
    peer: tuple[str, int]
    access: Access
    journal: JournalSettings
    storage: BudgetSettings
    responses: ResponseSettings
    tools: ToolSettings
    share_port: bool
    stop_grace: float
    restart_grace: float
    replace: bool
    limits: Limits
    admission: AdmissionLimits
    max_body: int | None
    output_limits: OutputLimits
    media_hosts: AllowedHosts | None  # None: no host in chats, and public ones on other routes
    images: ImageLimits
    keep_alive: float
    always_ids: bool
    default_model: str
    accept_any_model: bool
    lone_model_takes_any_name: bool
    cors_origins: frozenset[str]
    state_dir: Path
    snapshot_max_age: float
    traces: TraceSettings | None
    access_log: Path | None
    history: HistorySettings | None
    workers: int
    # set by the supervisor for each of several workers: its number from 1, and the file of `auth.shared_usage`
    worker: int = 0
    usage_descriptor: int | None = None

    @property
    def process_name(self) -> str:
        return f"{self.name}-w{self.worker}" if self.worker else self.name

    def state_file(self, suffix: str) -> Path:
        return self.state_dir / f"{re.sub('[^a-zA-Z0-9.-]', '_', self.name)}.{suffix}"

    @property
    def handover_socket(self) -> Path:
        """The unit's path comes first, so that a restart may change the name and the state directory."""
        return Path(os.environ.get(HANDOVER_SOCKET) or self.state_file("sock"))


def find_settings(arguments: argparse.Namespace) -> GatewaySettings:
    """Merge the file, environment and flags; later sources win. Raises ConfigError."""
    config = _read_config(arguments.config)
    if arguments.config and not arguments.log_level:
        log.set_level(config.log_level)
    journal = config.journal
    tools = config.tools
    listen = address(arguments.listen or config.listen, "--listen")
    admin = address(arguments.admin or config.admin, "--admin")
    access_log = arguments.access_log or config.access_log
    cluster = arguments.cluster or config.cluster
    state_dir = Path(arguments.state_dir or config.state_dir).absolute()
    # not named after the gateway, whose default name changes with its port
    history_path = state_dir / f"history-{cluster}.sqlite"
    history = HistorySettings(history_path, config.history.retention_days, config.history.max_bytes)
    return GatewaySettings(
        etcd=find_etcd(arguments, config),
        request_store=config.request_store.load(),
        cluster=cluster,
        name=arguments.name or config.name or f"{socket.gethostname()}-{listen[1]}",
        listen=listen,
        admin=admin,
        access=find_access(arguments, config, listen[0], admin[0]),
        peer=peer_address(arguments.peer or config.peer),
        journal=JournalSettings(
            JournalMode(journal.mode), journal.interval_seconds, journal.quota_bytes, journal.compact
        ),
        storage=BudgetSettings(**config.storage.model_dump()),
        responses=ResponseSettings(config.responses.retention_seconds, config.responses.max_bytes),
        tools=ToolSettings(tools.retention_seconds, tools.max_executions, tools.max_result_bytes),
        share_port=shares_port(arguments, config),
        stop_grace=config.stop_grace_seconds,
        restart_grace=config.restart_grace_seconds,
        replace=arguments.replace or bool(os.environ.get(HANDOVER_SOCKET)),
        limits=config.limits,
        admission=config.admission.to_bounds(),
        max_body=config.max_body_bytes,
        output_limits=OutputLimits(config.max_choices, config.max_top_logprobs),
        media_hosts=media_hosts(arguments, config),
        images=ImageLimits(**config.images.model_dump(by_alias=False)),
        keep_alive=config.keep_alive_seconds,
        always_ids=(arguments.stream_ids or config.stream_ids) == "always",
        default_model=arguments.default_model or config.default_model,
        accept_any_model=arguments.accept_any_model or config.accept_any_model,
        lone_model_takes_any_name=arguments.lone_model_takes_any_name,
        cors_origins=cors_origins(arguments, config),
        state_dir=state_dir,
        snapshot_max_age=max_age(arguments, config),
        traces=find_traces(arguments, config),
        access_log=Path(access_log).expanduser().absolute() if access_log else None,
        history=history if history.retention_days else None,
        workers=count_workers(arguments, config),
    )


def _read_config(path: str | None) -> GatewayConfig:
    """Return the file's settings, or the defaults if there is none. Raises ConfigError."""
    # imported late: pydantic is slow to load, and a worker gets its settings from the supervisor
    from infctl.config.daemons.gateway import GatewayConfig
    from infctl.config.daemons.load import load_config

    return load_config(GatewayConfig, path) if path else GatewayConfig()


def count_workers(arguments: argparse.Namespace, config: GatewayConfig) -> int:
    """Raises ConfigError."""
    workers: int = config.workers if arguments.workers is None else arguments.workers
    if not 1 <= workers <= MAX_WORKERS:
        raise ConfigError(f"--workers: expected 1 to {MAX_WORKERS}, got {workers}")
    peer = arguments.peer or config.peer
    if address(peer, "--peer")[1] + workers - 1 > 65535:
        raise ConfigError(f"--peer: {workers} workers need as many ports from {peer} on", hint="choose a lower port")
    return workers


def max_age(arguments: argparse.Namespace, config: GatewayConfig) -> float:
    """Return the maximum age of a snapshot. Raises ConfigError."""
    seconds: float | None = arguments.snapshot_max_age
    if seconds is None:
        return config.snapshot_max_age_seconds
    if not 0 <= seconds < float("inf"):
        raise ConfigError(f"--snapshot-max-age: expected 0 or more seconds, got {seconds:g}")
    return seconds


def media_hosts(arguments: argparse.Namespace, config: GatewayConfig) -> list[str] | None:
    """Return the allow-list for media URLs, or None if it is not set. Raises ConfigError."""
    if arguments.media_url_hosts is None:
        return config.media_url_hosts
    try:
        return [host_pattern(host.strip()) for host in arguments.media_url_hosts.split(",") if host.strip()]
    except ValueError as error:
        raise ConfigError(f"--media-url-hosts: {error}") from None


def cors_origins(arguments: argparse.Namespace, config: GatewayConfig) -> frozenset[str]:
    """Return the origins that browsers may call from. Raises ConfigError."""
    if arguments.cors_origins is None:
        return frozenset(config.cors_origins)
    try:
        return frozenset(origin(text) for text in arguments.cors_origins.split(",") if text.strip())
    except ValueError as error:
        raise ConfigError(f"--cors-origins: {error}") from None


def shares_port(arguments: argparse.Namespace, config: GatewayConfig) -> bool:
    """Return whether the client port is shared. Raises ConfigError without a name, since the default has the port."""
    shared = arguments.share_port or config.share_port
    if shared and not (arguments.name or config.name):
        raise ConfigError("--share-port: each gateway needs a unique name", hint="add --name")
    return shared


def peer_address(text: str) -> tuple[str, int]:
    """Parse the peer address. Raises ConfigError for a wildcard, which cannot be advertised."""
    host, port = address(text, "--peer")
    if host in ("0.0.0.0", "::"):
        raise ConfigError(
            f"--peer: {text} is a wildcard, which other gateways cannot reach", hint="use this host's address"
        )
    return host, port


def address(text: str, flag: str) -> tuple[str, int]:
    """Parse HOST:PORT. Raises ConfigError."""
    host, colon, port = text.rpartition(":")
    if not colon or not port.isdigit() or int(port) > 65535 or host.endswith(":"):
        raise ConfigError(f"{flag}: {text!r} is not HOST:PORT", hint="write an IPv6 address as [::1]:8080")
    return host.strip("[]") or "127.0.0.1", int(port)
