"""The etcd flags, environment variables and configuration keys that all daemons share."""

import argparse
import os
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from infctl.adapters.etcd import EtcdStore
from infctl.config.security.tls_files import VARIABLES, check_files, from_environment, from_settings
from infctl.domain.errors import ConfigError
from infctl.ports.tls import TlsFiles
from infctl.store.keys import Keys
from infctl.store.releases import refuse_old_programs

if TYPE_CHECKING:
    from infctl.config.daemons.effective import Value
    from infctl.config.daemons.gateway import GatewayConfig
    from infctl.config.daemons.node import NodeConfig


@dataclass(frozen=True, slots=True)
class EtcdTarget:
    """etcd endpoints and certificates. Without certificates, TLS is used only for https:// endpoints."""

    endpoints: tuple[str, ...]
    tls: TlsFiles | None = None


def add_etcd_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--endpoints", metavar="HOST:PORT,...", help="etcd endpoints (or INFCTL_ENDPOINTS)")
    parser.add_argument("--etcd-ca", metavar="FILE", default="", help="CA certificate of etcd (or INFCTL_ETCD_CA)")
    parser.add_argument("--etcd-cert", metavar="FILE", default="", help="client certificate (or INFCTL_ETCD_CERT)")
    parser.add_argument("--etcd-key", metavar="FILE", default="", help="client key (or INFCTL_ETCD_KEY)")


def find_etcd(arguments: argparse.Namespace, config: NodeConfig | GatewayConfig | None) -> EtcdTarget:
    """Resolve flags, then environment, then file. All certificates come from one source. Raises ConfigError."""
    override = _split(arguments.endpoints) or _split(os.environ.get("INFCTL_ENDPOINTS"))
    endpoints = override or [endpoint.strip() for endpoint in (config.endpoints if config else ()) if endpoint.strip()]
    if not endpoints:
        raise ConfigError(
            "no etcd endpoint is configured",
            hint="set --endpoints, INFCTL_ENDPOINTS or endpoints: in the --config file",
        )
    choices = (
        (from_settings((arguments.etcd_ca, arguments.etcd_cert, arguments.etcd_key, "")), "--etcd-ca, --etcd-cert"),
        (from_environment(), "INFCTL_ETCD_CA, INFCTL_ETCD_CERT"),
        (config.etcd_tls.files() if config else None, f"etcdTls in {arguments.config}"),
    )
    files, origin = next((choice for choice in choices if choice[0] is not None), (None, ""))
    return EtcdTarget(tuple(endpoints), check_files(files, origin))


def etcd_values(arguments: argparse.Namespace) -> list[Value]:
    """Return the etcd settings that flags or the environment override."""
    from infctl.config.daemons.effective import Value

    values = []
    sources = ((arguments.endpoints, "--endpoints"), (os.environ.get("INFCTL_ENDPOINTS"), "INFCTL_ENDPOINTS"))
    for text, origin in sources:
        if endpoints := _split(text):
            values.append(Value("endpoints", endpoints, origin))
            break
    names = ("ca", "cert", "key", "serverName")
    flags = (arguments.etcd_ca, arguments.etcd_cert, arguments.etcd_key, "")
    variables = tuple(os.environ.get(name, "") for name in VARIABLES)
    for files, origin in ((flags, "--etcd-*"), (variables, "INFCTL_ETCD_*")):
        if any(files):
            values += [Value(f"etcdTls.{name}", file, origin) for name, file in zip(names, files, strict=True)]
            break
    return values


def _split(text: str | None) -> list[str]:
    return [part.strip() for part in (text or "").split(",") if part.strip()]


async def check_releases(etcd: EtcdTarget, cluster: str, warn: Callable[[str], None]) -> None:
    """Raise ConfigError if the cluster's running programs are too old for this one to start beside them."""
    async with EtcdStore(etcd.endpoints, tls=etcd.tls) as store:
        await refuse_old_programs(store, Keys(cluster), warn)
