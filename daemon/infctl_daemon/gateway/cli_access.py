"""Authentication and TLS settings from flags and the configuration file."""

import argparse
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from infctl.config.security.access import Access, check_access
from infctl.config.security.tls_files import from_settings

if TYPE_CHECKING:
    from infctl.config.daemons.gateway import GatewayConfig

# configuration key: the argument that overrides it
FLAGS = {
    "keysFile": "keys_file",
    "anonymous": "anonymous",
    "publicMetrics": "public_metrics",
    "openOperatorRoutes": "open_operator_routes",
    "tls.cert": "tls_cert",
    "tls.key": "tls_key",
    "tls.clientCa": "tls_client_ca",
    "adminTokenFile": "admin_token_file",
}


def add_access_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--keys-file", type=Path, metavar="FILE", help="client API keys (see infctl auth key new)")
    parser.add_argument(
        "--anonymous", action="store_true", default=None, help="allow clients without an API key or certificate"
    )
    parser.add_argument(
        "--public-metrics", action="store_true", default=None, help="serve the engines' /metrics without a key"
    )
    parser.add_argument(
        "--open-operator-routes", action="store_true", default=None, help="let every client flush caches and profile"
    )
    parser.add_argument(
        "--owner-only", action="store_true", help="let only this user and root use admin and peer ports on 127.0.0.1"
    )
    parser.add_argument("--tls-cert", metavar="FILE", help="TLS certificate for the client port")
    parser.add_argument("--tls-key", metavar="FILE", help="private key for --tls-cert")
    parser.add_argument(
        "--tls-client-ca", metavar="FILE", help="CA for client certificates, accepted instead of an API key"
    )
    parser.add_argument(
        "--admin-token-file", type=Path, metavar="FILE", help="bearer token for the admin API (file mode 0600)"
    )


def find_access(arguments: argparse.Namespace, config: GatewayConfig, listen: str, admin: str) -> Access:
    """Apply flags over the file, for listeners on these hosts. TLS files are replaced as a set. Raises ConfigError."""
    access = config.access
    tls_paths = [arguments.tls_client_ca or "", arguments.tls_cert or "", arguments.tls_key or "", ""]
    return check_access(
        replace(
            access,
            keys_file=_absolute(arguments.keys_file) or access.keys_file,
            anonymous=access.anonymous or bool(arguments.anonymous),
            public_metrics=access.public_metrics or bool(arguments.public_metrics),
            open_operator_routes=access.open_operator_routes or bool(arguments.open_operator_routes),
            owner_only=arguments.owner_only,
            tls=from_settings(tls_paths) or access.tls,
            admin_token_file=_absolute(arguments.admin_token_file) or access.admin_token_file,
        ),
        listen,
        admin,
    )


def _absolute(path: Path | None) -> Path | None:
    return path.absolute() if path else None
