"""Resolves and validates the read-only API's listen address. The flag overrides the file."""

import argparse
from typing import TYPE_CHECKING

from infctl.config.security.read_api import DEFAULT, ReadApi, check_read_api, host_port
from infctl.domain.errors import ConfigError

if TYPE_CHECKING:
    from infctl.config.daemons.node import NodeConfig


def read_api(args: argparse.Namespace, config: NodeConfig | None) -> ReadApi:
    """Raises ConfigError."""
    if args.read_api:
        try:
            host_port(args.read_api)
        except ValueError as error:
            raise ConfigError(f"--read-api: {error}") from None
    origin = "readApi"
    if args.read_api:
        origin = "--read-api"
    elif args.config:
        origin = f"readApi in {args.config}"
    if config is None:
        return check_read_api(ReadApi(*host_port(args.read_api or DEFAULT)), origin)
    return check_read_api(config.read_api.read_api(args.read_api or ""), origin)
