"""`infctl login`: gets a user's certificate, and saves a context with it."""

from __future__ import annotations

import secrets
from pathlib import Path

from infctl.client.hosts import api, certificates
from infctl.client.hosts.state import HostState, read_state
from infctl.client.hosts.tokens import Token
from infctl.client.hosts.units import write_context
from infctl.config.context import config_home, load_contexts
from infctl.domain.errors import Conflict, UsageError
from infctl.domain.ids import check_name
from infctl.store.records.access import USER_KINDS


def _folder_of(context: str) -> Path:
    return config_home() / "logins" / check_name(context, "--context")


async def log_in(token: Token, context: str) -> str:
    """Return a line for the user. `context` defaults to the cluster's name. Raises InfctlError."""
    if token.kind not in USER_KINDS:
        raise UsageError(f"this token is for a {token.kind} host", hint="use it with infctl cluster join")
    ca, control = await api.fetch_ca(token)
    cluster = (await api.call([control], ca, "info")).cluster
    context = context or cluster.name
    folder = _folder_of(context)
    old = read_state(folder)
    if old and (old.name != token.name or (folder / "ca.pem").read_text() != ca):
        old = None
    if old is None and context in load_contexts().contexts:
        raise Conflict(f"you already have a context {context}", hint="choose another name with --context")
    # A new secret gives a new CN, so that the certificate of a removed login stays useless.
    secret = old.secret if old and old.unfinished else secrets.token_hex(32)
    state = HostState(name=token.name, kind=token.kind, secret=secret, cluster=cluster, unfinished="login")
    await api.call([control], ca, "check", api.build_request(state, token=token.secret))
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    certificates.save_files({"ca.pem": ca}, folder)
    state.save(folder)
    return await _fetch_certificate(state, context, token.secret)


async def renew(context: str) -> str:
    """Get a new certificate and the current endpoints. Raises InfctlError."""
    context = context or load_contexts().current
    if not context or (state := read_state(_folder_of(context))) is None:
        raise UsageError("a token is needed", hint="ask for one: infctl cluster token new operator --name YOU")
    return await _fetch_certificate(state, context, "")


async def _fetch_certificate(state: HostState, name: str, token: str) -> str:
    folder = _folder_of(name)
    requests = certificates.make_signing_requests(state.kind, folder)
    request = api.build_request(state, token=token, signing_requests=requests)
    action = "join" if state.unfinished else "sync"
    reply = await api.call(state.cluster.controls, (folder / "ca.pem").read_text(), action, request)
    certificates.save_files(reply.files, folder)
    state.cluster = reply.cluster
    state.unfinished = ""
    state.contexts_file = str(load_contexts().path)
    write_context(state, name, folder, make_current=True)
    state.save(folder)
    return f"logged in as {state.name} with the role {state.kind}; the current context is {name}"
