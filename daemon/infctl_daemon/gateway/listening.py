"""The log lines of a gateway that has opened its ports, whether as one process or as a supervisor of workers."""

import structlog

from infctl.config.host_address import only_this_host
from infctl_daemon.gateway.cli import GatewaySettings

log = structlog.get_logger()


def log_listening(settings: GatewaySettings, url: str, admin: str) -> None:
    if only_this_host(settings.peer[0]) and not only_this_host(settings.listen[0]):
        hint = "gateways on other hosts cannot reach this one: set --peer to this host's private address"
        log.warning("gateway.peer_is_local", peer=settings.peer[0], hint=hint)
    log.info("gateway.listening", gateway=settings.name, url=url, admin=admin, endpoints=list(settings.etcd.endpoints))
