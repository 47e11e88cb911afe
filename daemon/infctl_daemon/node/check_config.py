"""`infctl-noded check-config [FILE]`: reports every problem in the settings, or prints the effective values."""

import argparse

from infctl.config.daemons.node import NodeConfig
from infctl.domain.ids import check_name
from infctl_daemon.engine.tls import try_engine_files
from infctl_daemon.node.api.options import read_api
from infctl_daemon.node.options import choose_address
from infctl_daemon.runtime.etcd_options import find_etcd
from infctl_daemon.runtime.settings import CheckedSettings, check_settings

DEFAULT_FILE = "/etc/infctl/node.yaml"
# configuration key: the argument that overrides it
FLAGS = {
    "cluster": "cluster",
    "node": "node",
    "address": "address",
    "stateDir": "state_dir",
    "runDir": "run_dir",
    "stopGroupsOnExit": "stop_groups_on_exit",
    "logLevel": "log_level",
    "readApi.listen": "read_api",
}


def check(arguments: argparse.Namespace, file: str) -> CheckedSettings[NodeConfig]:
    """Return the settings that a daemon started with these arguments would use."""
    return check_settings(
        NodeConfig,
        file,
        arguments,
        FLAGS,
        (
            lambda config: check_name(arguments.cluster or config.cluster, "cluster"),
            lambda config: check_name(arguments.node or config.node, "node"),
            lambda config: choose_address(arguments, config),
            lambda config: try_engine_files(config.engine_tls.files(), choose_address(arguments, config)),
            lambda config: find_etcd(arguments, config),
            lambda config: read_api(arguments, config),
            lambda config: config.request_store.load_credentials(),
        ),
    )
