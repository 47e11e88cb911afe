"""`infctl-gateway check-config [FILE]`: reports every problem in the settings, or each value in use."""

from __future__ import annotations

import argparse
import json

from infctl.config.daemons.gateway import GatewayConfig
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
from infctl_daemon.runtime.settings import CheckedSettings, check_settings

DEFAULT_FILE = "/etc/infctl/gateway.yaml"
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


def print_schema() -> int:
    """Print the JSON schema of gateway.yaml and return the exit code."""
    schema = {"$schema": "https://json-schema.org/draft/2020-12/schema", **GatewayConfig.model_json_schema()}
    print_out(json.dumps(schema, indent=2))
    return 0
