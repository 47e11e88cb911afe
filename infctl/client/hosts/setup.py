"""`infctl cluster init` and `join`.

Invariants: nothing changes before the checks have passed; the state file is written first, and every
step can be repeated; no file or unit that was there before is taken over.
"""

import secrets
import socket
from collections.abc import Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Any

from msgspec.structs import replace

from infctl import __version__
from infctl.client.hosts import (
    api,
    certificates,
    etcd_member,
    preflight,
    services,
    snapshots,
    sudo_user,
    units,
)
from infctl.client.hosts.agent import save_access
from infctl.client.hosts.etcd_member import retry
from infctl.client.hosts.registry import Registry
from infctl.client.hosts.settings_edit import CLUSTER_KEYS
from infctl.client.hosts.settings_rollout import change_settings
from infctl.client.hosts.state import FOLDER, ClusterInfo, HostState, digest_of, read_state, require_state
from infctl.client.hosts.tokens import Token, create_token
from infctl.client.ops import auth_certs
from infctl.client.ops.cluster_keys import ClusterKeys
from infctl.config.context import config_home
from infctl.config.security.api_keys_edit import PREFIX
from infctl.domain.errors import Conflict, UsageError
from infctl.store.records.access import CONTROL, HOST_KINDS, HostReport

FIRST_KEY = FOLDER / "api.key"


@dataclass(frozen=True, slots=True)
class HostOptions:
    name: str
    address: str
    dry_run: bool
    force: bool
    on_progress: Callable[[str], None]


def _resume(options: HostOptions, kind: str, *, is_founder: bool) -> HostState | None:
    """Return the state of an earlier run of the same command. Raises Conflict if it was another."""
    if (state := read_state()) is None:
        return None
    if state.unfinished in ("restore", "leave"):
        raise Conflict(f"infctl cluster {state.unfinished} has not finished here", hint="run it again")
    is_same = options.name in ("", state.name) and options.address in ("", state.address)
    if not is_same or state.kind != kind or (is_founder and not state.is_founder):
        message = f"this is already the {state.kind} host {state.name} at {state.address}"
        raise Conflict(message, hint="run infctl cluster leave first")
    return state


def new_state(options: HostOptions, kind: str, cluster: ClusterInfo, command: str) -> HostState:
    return HostState(
        name=options.name or socket.gethostname().partition(".")[0].lower().replace("_", "-"),
        address=options.address or preflight.find_address(cluster.controls),
        kind=kind,
        secret=secrets.token_hex(32),
        cluster=cluster,
        contexts_file=str(config_home() / "config.toml"),
        is_founder=command == "init",
        unfinished=command,
    )


def begin(state: HostState, options: HostOptions) -> bool:
    """Return False for a dry run."""
    services = ", ".join([*(["etcd"] if state.is_control else []), *units.list_daemons(state), units.AGENT])
    verb = "would set up" if options.dry_run else "setting up"
    options.on_progress(f"{verb} {state.name} at {state.address} as a {state.kind} host: {FOLDER}, {services}")
    if not options.dry_run:
        state.save()
        FOLDER.chmod(0o755)
    return not options.dry_run


async def finish(state: HostState, options: HostOptions) -> None:
    is_new = bool(state.unfinished)
    if state.is_control:
        async with aclosing(Registry(state.cluster.name, [state.address])) as registry:
            request = api.build_request(state, report=HostReport(version=__version__, settings={}) if is_new else None)
            await retry("reach etcd", lambda: registry.check_in(request))
            save_access(registry, await retry("read the API keys", registry.export_access))
            settings, _ = await retry("read the settings", lambda: registry.read_settings(state.identity))
        units.write_context(state, make_current=True)
    else:
        call = partial(api.call, state.cluster.controls, (FOLDER / "ca.pem").read_text(), "sync")
        settings = (await retry("read the settings", lambda: call(api.build_request(state)))).settings
    python = await services.install(state, settings, options.on_progress, force=options.force)
    state.unfinished = ""
    state.save()
    await retry("register the node", lambda: preflight.check_registered(state), "see journalctl -u infctl-noded")
    if state.is_control:
        await sudo_user.log_in(state, python, options.on_progress, is_new_host=is_new)
    options.on_progress(f"node/{state.name} is in the cluster")


async def init(options: HostOptions, cluster: ClusterInfo) -> list[Token]:
    """Return a worker and a control token. Only the first run uses `cluster`. Raises InfctlError or OSError."""
    state = _resume(options, CONTROL, is_founder=True) or new_state(options, CONTROL, cluster, "init")
    state.cluster = replace(state.cluster, controls=state.cluster.controls or [state.address])
    await preflight.check_host(state, options.on_progress)
    if not begin(state, options):
        return []
    async with aclosing(Registry(state.cluster.name, [state.address])) as registry:
        if state.unfinished:
            _create_secrets()
            certificates.sign_own(state)
            await etcd_member.install()
            await etcd_member.start(state, {})
            await retry("set up etcd", lambda: _set_up_etcd(registry, state))
            await etcd_member.start(state, {})  # its unit now insists on the data
        await finish(state, options)
        ca = (FOLDER / "ca.pem").read_text()
        request = api.build_request(state)
        await retry("start the agent", lambda: api.call([state.address], ca, "sync", request), "see its journal")
        create = partial(create_token, registry.store, registry.keys, gateway_names=state.cluster.gateway_names)
        return [await create(kind, state.cluster.controls, ca) for kind in HOST_KINDS]


async def apply_flags(changes: dict[str, Any], on_progress: Callable[[str], None]) -> None:
    """Change the settings in which a second `init` differs. The host must not be locked. Raises InfctlError."""
    state = require_state()
    if all(getattr(state.cluster, CLUSTER_KEYS[key]) == value for key, value in changes.items()):
        return
    async with aclosing(Registry(state.cluster.name, [state.address])) as registry:
        await change_settings(registry.store, registry.keys, changes, on_progress)


def _create_secrets() -> None:
    if (FOLDER / "ca.pem").exists():
        return
    operator = secrets.token_hex(32)
    viewer = secrets.token_hex(32)
    digests = f"sha256:{digest_of(operator)}\nviewer sha256:{digest_of(viewer)}\n"
    files = {"operator.token": operator, "viewer.token": viewer, "tokens": digests}
    certificates.save_files(files | {FIRST_KEY.name: PREFIX + secrets.token_urlsafe(32)})
    auth_certs.create_ca(FOLDER, datetime.now(UTC))


async def _set_up_etcd(registry: Registry, state: HostState) -> None:
    if "root" not in await registry.auth.users():
        await registry.auth.add_user("root")
    await registry.auth.grant_role("root", "root")
    await registry.auth.enable()
    await registry.register(state.identity)
    await registry.create_settings(state.cluster)
    await registry.store.put(registry.keys.dedicated, b"{}")
    await registry.store.put(registry.keys.ca_digest, snapshots.read_ca_digest())
    first_key = {"name": "first", "sha256": digest_of(FIRST_KEY.read_text())}
    with suppress(Conflict):  # it has been changed or revoked since an interrupted run
        await ClusterKeys(registry.store, registry.keys).add(first_key)


async def join(options: HostOptions, token: Token) -> None:
    """Raises InfctlError or OSError."""
    if token.kind not in HOST_KINDS:
        raise UsageError(f"this token is for the role {token.kind}", hint="use it with infctl login")
    state = _resume(options, token.kind, is_founder=False)
    ca, control = await api.fetch_ca(token)
    if state and (FOLDER / "ca.pem").exists() and (FOLDER / "ca.pem").read_text() != ca:
        raise Conflict("this host is in another cluster", hint="run infctl cluster leave first")
    cluster = (await api.call([control], ca, "info")).cluster
    state = state or new_state(options, token.kind, cluster, "join")
    await preflight.check_host(state, options.on_progress)
    controls = [control, *cluster.controls]
    request = api.build_request(state, token=token.secret)
    with preflight.listen_as_member(state):
        reply = await api.call(controls, ca, "check", request)
    await preflight.check_cluster(state, reply)
    etcd_version = reply.etcd_version
    if not begin(state, options):
        return
    request = replace(request, signing_requests=certificates.make_signing_requests(state.kind))
    reply = await retry("join", lambda: api.call(controls, ca, "join", request), "run the command again")
    certificates.save_files({"ca.pem": ca, **reply.files})
    state.cluster = reply.cluster
    if state.is_control and state.other_controls:
        options.on_progress("adding its etcd member")
        await etcd_member.install(etcd_version)
        await etcd_member.join(state, state.other_controls)
        state.cluster = replace(state.cluster, controls=sorted([*state.other_controls, state.address]))
    if not state.unfinished:  # all control hosts may have changed while it was off
        units.write_endpoints(state)
        await units.restart_daemons(state)
    await finish(state, options)
