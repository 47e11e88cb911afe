"""`infctl-gateway check-config [FILE]`: reports every problem in the settings, or each value in use."""

import argparse
import json
import os
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

from infctl.adapters.etcd.tls import validity
from infctl.config.daemons.gateway import GatewayConfig
from infctl.config.daemons.load import load_config
from infctl.domain.errors import ConfigError
from infctl.domain.ids import check_name
from infctl_daemon.gateway import cli_access, cli_tracing
from infctl_daemon.gateway.cli import (
    address,
    cors_origins,
    count_workers,
    max_age,
    media_hosts,
    peer_address,
    shares_port,
)
from infctl_daemon.gateway.resume.peer_tls import try_peer_files
from infctl_daemon.runtime.console import print_out
from infctl_daemon.runtime.etcd_options import find_etcd
from infctl_daemon.runtime.service_user import ServiceUser, find_service_user
from infctl_daemon.runtime.settings import CheckedSettings, check_settings

DEFAULT_FILE = "/etc/infctl/gateway.yaml"
UNIT = "infctl-gateway.service"
_FILE_KEYS = (".ca", ".cert", ".key", "Ca", "File")  # how the keys end that name a file to read
# configuration key: the argument that overrides it
FLAGS = {
    "cluster": "cluster",
    "name": "name",
    "listen": "listen",
    "admin": "admin",
    "peer": "peer",
    "workers": "workers",
    **cli_access.FLAGS,
    "stateDir": "state_dir",
    "snapshotMaxAgeSeconds": "snapshot_max_age",
    "mediaUrlHosts": "media_url_hosts",
    "streamIds": "stream_ids",
    "defaultModel": "default_model",
    "acceptAnyModel": "accept_any_model",
    "corsOrigins": "cors_origins",
    "accessLog": "access_log",
    "logLevel": "log_level",
    **cli_tracing.FLAGS,
}


def check(arguments: argparse.Namespace, file: str) -> CheckedSettings[GatewayConfig]:
    """Return the settings that a gateway started with these arguments would use."""
    return check_settings(
        GatewayConfig,
        file,
        arguments,
        FLAGS,
        (
            lambda config: check_name(arguments.cluster or config.cluster, "cluster"),
            lambda config: address(arguments.listen or config.listen, "--listen"),
            lambda config: address(arguments.admin or config.admin, "--admin"),
            lambda config: peer_address(arguments.peer or config.peer),
            lambda config: count_workers(arguments, config),
            lambda config: shares_port(arguments, config),
            lambda config: cli_access.find_access(
                arguments,
                config,
                address(arguments.listen or config.listen, "--listen")[0],
                address(arguments.admin or config.admin, "--admin")[0],
            ),
            lambda config: try_peer_files(config.peer_tls.files()),
            lambda config: max_age(arguments, config),
            lambda config: cors_origins(arguments, config),
            lambda config: media_hosts(arguments, config),
            lambda config: cli_tracing.find_traces(arguments, config),
            lambda config: find_etcd(arguments, config),
            lambda config: config.request_store.load(),
        ),
        cli_tracing.trace_values(arguments),
    )


def check_for_service(arguments: argparse.Namespace, file: str) -> CheckedSettings[GatewayConfig]:
    """Also refuse certificates that are out of date, and for root, files that the service's user cannot read."""
    checked = check(arguments, file)
    problems = _check_dates(checked, datetime.now(UTC))
    if user := find_service_user(UNIT):
        problems += _check_permissions(checked, user)
    return replace(checked, problems=[*checked.problems, *problems])


def find_start_problem(arguments: argparse.Namespace) -> str:
    """Return which file would keep this process from starting again, or "". It never quotes a file's content."""
    checked = check_settings(GatewayConfig, arguments.config or "", arguments, FLAGS, ())
    if checked.problems:
        return f"{os.path.abspath(checked.file)} is invalid or cannot be read"
    return "; ".join(f"it cannot read {file}" for file in _list_unreadable(_list_files(checked)).values())


def _list_files(checked: CheckedSettings[GatewayConfig]) -> dict[str, Path]:
    named = [value for value in checked.values if value.value and value.key.endswith(_FILE_KEYS)]
    return {value.key: Path(os.path.abspath(os.path.expanduser(str(value.value)))) for value in named}


def _list_unreadable(files: dict[str, Path]) -> dict[str, str]:
    unreadable = {}
    for key, path in files.items():
        try:
            os.close(os.open(path, os.O_RDONLY | os.O_NONBLOCK))
        except OSError as error:
            unreadable[key] = f"{path} ({key}: {error.strerror})"
    return unreadable


def _check_dates(checked: CheckedSettings[GatewayConfig], now: datetime) -> list[str]:
    problems = []
    for key, path in _list_files(checked).items():
        if not key.endswith(".cert") or key == "peerTls.cert":  # `check` tries that one in a handshake
            continue
        try:
            begins, ends = validity(path.read_text("ascii", "replace"))
        except OSError, ValueError:  # `check` reports it
            continue
        if now >= ends:
            problems.append(f"{key}: {path} expired at {ends:%Y-%m-%d %H:%M} UTC (renew it)")
        elif now < begins:
            problems.append(f"{key}: {path} is not valid before {begins:%Y-%m-%d %H:%M} UTC (check this host's clock)")
    return problems


def _check_permissions(checked: CheckedSettings[GatewayConfig], user: ServiceUser) -> list[str]:
    """The file itself counts only if the unit names it, because a draft may be private."""
    files = _list_files(checked)
    reported = _list_unreadable(files)
    path = os.path.abspath(checked.file)
    is_in_use = f" {path} " in user.command.replace("--config=", "") and not checked.problems
    with user.impersonate():
        unreadable = [f"read {file}" for key, file in _list_unreadable(files).items() if key not in reported]
        if is_in_use:
            try:
                load_config(GatewayConfig, path)
            except ConfigError as error:
                unreadable.append(f"load {error.message}")
    hint = f"chown it to {user.name}, who must also be able to enter its folders"
    return [f"the service runs as {user.name}, which cannot {problem} ({hint})" for problem in unreadable]


def print_schema() -> int:
    """Print the JSON schema of gateway.yaml and return the exit code."""
    schema = {"$schema": "https://json-schema.org/draft/2020-12/schema", **GatewayConfig.model_json_schema()}
    print_out(json.dumps(schema, indent=2))
    return 0
