"""`infctl-gateway check-config [FILE]`: all that is wrong with its settings, or every value in use."""

from __future__ import annotations

import argparse
import json

from infctl.config.gateway import GatewayConfig
from infctl.domain.ids import check_name
from infctl_daemon.gateway import access_options, trace_options
from infctl_daemon.gateway.options import address, max_age, media_hosts, peer_address, shares_port
from infctl_daemon.gateway.peer_tls import try_peer_files
from infctl_daemon.runtime.console import say
from infctl_daemon.runtime.etcd_options import find_etcd
from infctl_daemon.runtime.settings import Checked, check_settings

DEFAULT_FILE = "/etc/infctl/gateway.yaml"
# key in the file: attribute of the arguments that wins over it
FLAGS = {
    "cluster": "cluster",
    "name": "name",
    "listen": "listen",
    "admin": "admin",
    "peer": "peer",
    **access_options.FLAGS,
    "stateDir": "state_dir",
    "snapshotMaxAgeSeconds": "snapshot_max_age",
    "mediaUrlHosts": "media_url_hosts",
    "logLevel": "log_level",
    **trace_options.FLAGS,
}


def check(arguments: argparse.Namespace, file: str) -> Checked[GatewayConfig]:
    """The settings that a gateway started with these arguments would have."""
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
            lambda config: shares_port(arguments, config),
            lambda config: access_options.find_access(
                arguments,
                config,
                address(arguments.listen or config.listen, "--listen")[0],
                address(arguments.admin or config.admin, "--admin")[0],
            ),
            lambda config: try_peer_files(config.peer_tls.files()),
            lambda config: max_age(arguments, config),
            lambda config: media_hosts(arguments, config),
            lambda config: trace_options.find_traces(arguments, config),
            lambda config: find_etcd(arguments, config),
        ),
        trace_options.trace_values(arguments),
    )


def print_schema() -> int:
    """For editors and for checks before a roll-out; the exit code."""
    schema = {"$schema": "https://json-schema.org/draft/2020-12/schema", **GatewayConfig.model_json_schema()}
    say(json.dumps(schema, indent=2))
    return 0
