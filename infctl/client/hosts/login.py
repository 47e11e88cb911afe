"""`infctl login`: gets a user's certificate, saves a context with it, and keeps its endpoints current."""

import asyncio
import contextlib
import dataclasses
import secrets
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from msgspec.structs import replace

from infctl.client.hosts import api, certificates
from infctl.client.hosts.state import STATE_FILE, ClusterInfo, HostState, read_state
from infctl.client.hosts.tokens import Token
from infctl.client.hosts.units import write_context
from infctl.config.context import load_contexts, logins_home, save_context
from infctl.domain.errors import Conflict, InfctlError, UsageError
from infctl.domain.ids import check_name
from infctl.store.records.access import USER_KINDS

_UPDATE_SECONDS = 20.0  # five dead control hosts take 15 s, and the cluster's name comes after them


def _folder_of(context: str) -> Path:
    return logins_home() / check_name(context, "--context")


async def log_in(token: Token, context: str) -> str:
    """Return a line for the user. `context` defaults to the cluster's name. Raises InfctlError."""
    if token.kind not in USER_KINDS:
        raise UsageError(f"this token is for a {token.kind} host", hint="use it with infctl cluster join")
    ca, control = await api.fetch_ca(token)
    cluster = (await api.call([control], ca, "info")).cluster
    context = context or cluster.name
    folder = _folder_of(context)
    old = read_state(folder)
    is_same_cluster = old is not None and (folder / "ca.pem").read_text() == ca
    is_gone = old is not None and not is_same_cluster and old.cluster.controls == [control]  # a new one is there
    if old and (old.name != token.name or not is_same_cluster):
        old = None
    if old is None and not is_gone and context in load_contexts().contexts:
        raise Conflict(f"you already have a context {context}", hint="choose another name with --context")
    # A new secret gives a new CN, so that the certificate of a removed login stays useless.
    secret = old.secret if old and old.unfinished else secrets.token_hex(32)
    state = HostState(name=token.name, kind=token.kind, secret=secret, cluster=cluster, unfinished="login")
    await api.call([control], ca, "check", api.build_request(state, token=token.secret))
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    certificates.save_files({"ca.pem": ca}, folder)
    state.save(folder)
    return await _fetch_certificate(state, context, token.secret, control)


async def renew(context: str, control: str = "") -> str:
    """Get a new certificate and the current endpoints, from `control` if it is given. Raises InfctlError."""
    context = context or load_contexts().current
    if not context or (state := read_state(_folder_of(context))) is None:
        raise UsageError("a token is needed", hint="ask for one: infctl cluster token new operator --name YOU")
    return await _fetch_certificate(state, context, "", control)


async def _fetch_certificate(state: HostState, name: str, token: str, control: str) -> str:
    folder = _folder_of(name)
    requests = certificates.make_signing_requests(state.kind, folder)
    request = api.build_request(state, token=token, signing_requests=requests)
    action = "join" if state.unfinished else "sync"
    servers = [*filter(None, [control]), *api.list_servers(state.cluster)]
    reply = await api.call(servers, (folder / "ca.pem").read_text(), action, request)
    certificates.save_files(reply.files, folder)
    state.cluster = reply.cluster
    state.unfinished = ""
    state.contexts_file = str(load_contexts().path)
    write_context(state, name, folder, make_current=True)
    state.save(folder)
    return f"logged in as {state.name} with the role {state.kind}; the current context is {name}"


def update_endpoints(folder: Path) -> None:
    """Ask for the current control hosts, and save them in the context of the login in `folder`.

    It never fails: the old endpoints may still work, and otherwise the command itself says so.
    """
    with contextlib.suppress(InfctlError, OSError):
        # In a thread, because the caller may run an event loop. It is never joined, so that Ctrl-C works at once.
        ThreadPoolExecutor(1).submit(lambda: asyncio.run(_update_endpoints(folder))).result()


async def _update_endpoints(folder: Path) -> None:
    (folder / STATE_FILE).touch()  # so that an outage does not delay every command
    if (state := _read_unedited(folder)) is None:
        return
    async with asyncio.timeout(_UPDATE_SECONDS):
        reply = await api.call(api.list_servers(state.cluster), (folder / "ca.pem").read_text(), "info")
    if reply.cluster.restored_at >= state.cluster.restored_at:
        _save_cluster(folder, state, reply.cluster)


def save_controls(folder: Path, controls: list[str]) -> None:
    """Point the login in `folder` at these control hosts. Raises ConfigError."""
    if state := _read_unedited(folder):
        _save_cluster(folder, state, replace(state.cluster, controls=controls))


def _read_unedited(folder: Path) -> HostState | None:
    """Return the login's state, unless the user has chosen other endpoints, such as a tunnel."""
    state = read_state(folder)
    context = load_contexts().contexts.get(folder.name)
    return state if state and context and context.endpoints == state.cluster.endpoints else None


def _save_cluster(folder: Path, state: HostState, cluster: ClusterInfo) -> None:
    if cluster != state.cluster:
        state.cluster = cluster
        context = load_contexts().contexts[folder.name]
        save_context(dataclasses.replace(context, endpoints=cluster.endpoints), make_current=False)
        state.save(folder)
