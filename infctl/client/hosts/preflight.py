"""The checks of `init` and `join`. They change nothing, and raise InfctlError."""

import asyncio
import contextlib
import errno
import socket
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from infctl import __version__
from infctl.adapters.etcd import EtcdStore
from infctl.client.hosts import etcd_member, units
from infctl.client.hosts.certificates import list_certificates, tls_files
from infctl.client.hosts.state import (
    CLIENT_PORT,
    ETCD_PEER_PORT,
    ETCD_PORT,
    FOLDER,
    JOIN_PORT,
    PEER_PORT,
    REVOCATIONS_FILE,
    HostState,
    Reply,
    read_state,
)
from infctl.client.ops.auth_certs import parse_address
from infctl.config.context import load_contexts
from infctl.config.default_ports import ADMIN_PORT, NODE_PORT
from infctl.config.security.people import PEOPLE_FILE
from infctl.domain.errors import ConfigError, Conflict, NodeUnreachable, StoreUnavailable, UsageError
from infctl.domain.ids import check_name
from infctl.store.keys import Keys
from infctl.store.releases import UPGRADE_HINT, describe_old_programs, refuse_old_programs

_CONTROL_PORTS = (ETCD_PORT, ETCD_PEER_PORT, NODE_PORT, JOIN_PORT, ADMIN_PORT, PEER_PORT, CLIENT_PORT)
_CONTROL_FILES = ("ca.key", "operator.token", "viewer.token", "api.key", "gateway.yaml", "keys.yaml", "access.json")
_FAR_AWAY = "203.0.113.1"  # reserved for documentation, so it takes the default route


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def find_address(controls: Sequence[str]) -> str:
    """Return the address from which this host reaches the cluster, or that of its default route. Nothing is sent."""
    target = controls[0] if controls else _FAR_AWAY
    try:
        with socket.socket(_family(target), socket.SOCK_DGRAM) as probe:
            probe.connect((target, JOIN_PORT))
            return str(probe.getsockname()[0])
    except OSError:
        raise UsageError("cannot tell this host's address", hint="pass --address") from None


def list_files(state: HostState) -> list[Path]:
    names = [f"{name}.{suffix}" for name in list_certificates(state.kind) for suffix in ("pem", "key")]
    names.append(REVOCATIONS_FILE)
    names += ["ca.pem", "tokens", PEOPLE_FILE, "node.yaml", *(_CONTROL_FILES if state.is_control else ())]
    return [FOLDER / name for name in names]


async def check_host(state: HostState, warn: Callable[[str], None]) -> None:
    check_name(state.name, "--name")
    parse_address("name", state.name)
    if not Path("/run/systemd/system").exists():
        raise ConfigError("this host does not run systemd", hint="use infctl serve, or docs/operate/containers.md")
    if read_state() is None:
        await _check_unused(state)
    elif not state.unfinished:
        await check_releases(state, warn)
    if state.is_control:
        for warning in etcd_member.find_programs().warnings:
            warn(f"warning: {warning}")


async def _check_unused(state: HostState) -> None:
    paths = [*list_files(state), *(units.path_of(unit) for unit in units.list_daemons(state))]
    if state.is_control:
        paths += [units.UNITS / "etcd.service", etcd_member.DATA]
        if await units.run("systemctl", "is-active", etcd_member.UNIT, check=False):
            raise Conflict("etcd already runs here", hint="if nothing uses it: systemctl disable --now etcd")
        if state.cluster.name in load_contexts().contexts:
            raise Conflict(
                f"you already have a context {state.cluster.name}", hint=f"rename it in {state.contexts_file}"
            )
    if existing := [str(path) for path in paths if path.exists()]:
        raise Conflict(f"this host was set up by hand: it has {', '.join(existing)}", hint="move them away")
    for port in _CONTROL_PORTS if state.is_control else (NODE_PORT,):
        check_port(state.address, port)


def check_port(address: str, port: int) -> None:
    try:
        socket.create_server((address, port), family=_family(address)).close()
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise ConfigError(f"port {port} of {address} is taken", reason="PortTaken", hint="see ss -ltnp") from None
        raise ConfigError(f"{address} is no address of this host", hint="see ip address") from None


@contextlib.contextmanager
def listen_as_member(state: HostState) -> Iterator[None]:
    """Open etcd's ports, unless etcd has them, so that a control host can try them."""
    with contextlib.ExitStack() as stack:
        for port in (ETCD_PORT, ETCD_PEER_PORT) if state.is_control else ():
            with contextlib.suppress(OSError):
                stack.enter_context(socket.create_server((state.address, port), family=_family(state.address)))
        yield


async def check_cluster(state: HostState, reply: Reply) -> None:
    controls = {f"the control host {address}": reply.version for address in reply.cluster.controls}
    if problem := describe_old_programs(controls):
        raise ConfigError(problem, hint=UPGRADE_HINT)
    versions = {"infctl": (__version__, reply.version)}
    if state.is_control:
        versions["etcd"] = (etcd_member.find_programs(reply.etcd_version).version_text, reply.etcd_version)
    for program, (ours, theirs) in versions.items():
        if ours.split(".")[:2] != theirs.split(".")[:2]:
            raise ConfigError(f"this host has {program} {ours}, and the cluster {theirs}", hint="install the same")
    for port in (ETCD_PORT, ETCD_PEER_PORT) if state.is_control else (ETCD_PORT,):
        if not any(await asyncio.gather(*(is_open(address, port) for address in reply.cluster.controls))):
            raise NodeUnreachable(f"cannot reach port {port} of any control host", hint="check the firewall")


async def is_open(address: str, port: int) -> bool:
    try:
        _, writer = await asyncio.wait_for(asyncio.open_connection(address, port), 3.0)
    except OSError:
        return False
    writer.close()
    return True


async def check_releases(state: HostState, warn: Callable[[str], None]) -> None:
    """Raise ConfigError if the cluster's running programs are too old for this release."""
    async with EtcdStore(state.cluster.endpoints, tls=tls_files("daemon")) as store:
        await refuse_old_programs(store, Keys(state.cluster.name), warn)


async def check_registered(state: HostState) -> None:
    async with EtcdStore(state.cluster.endpoints, tls=tls_files("daemon")) as store:
        if await store.get(Keys(state.cluster.name).node_lease(state.name)) is None:
            raise StoreUnavailable("its daemon has no lease")
