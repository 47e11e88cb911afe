"""Finds the cluster to connect to: `--endpoints`, then `INFCTL_ENDPOINTS`, then the context.

A context has its own certificates; endpoints from the flag or the environment use INFCTL_ETCD_CA and the related
variables. The token for the read-only APIs comes from INFCTL_READ_TOKEN_FILE, else from the context.
"""

import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
lazy import getpass
lazy import socket

from infctl.config.security.tls_files import check_files, from_environment
from infctl.domain.errors import StoreUnavailable, UsageError
from infctl.ports.login import PasswordLogin
from infctl.ports.tls import TlsFiles
lazy from infctl.client.cluster_store import ClusterStore
lazy from infctl.config.context import Context, load_contexts, logins_home, unknown_context
lazy from infctl.ports.store import Store
lazy from infctl.store.keys import Keys

_LOGIN_UPDATE_SECONDS = 600.0  # less than replacing three control hosts takes, and rare enough to slow no script
# An alias, because a dataclass evaluates its annotations, and shell completion must not load the store.
type AfterUse = Callable[[Store, Keys], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class ClusterTarget:
    """Connection settings of a cluster. `origin` names their source, for messages.

    `protected` clusters require extra confirmation for changes. A context from `infctl login` has a `login_folder`.
    `after_use` gets the open store once a command has done its work.
    """

    endpoints: tuple[str, ...]
    cluster: str
    origin: str
    tls: TlsFiles | None = None
    read_token_file: Path | None = None
    protected: bool = False
    login: PasswordLogin | None = None
    login_folder: Path | None = None
    after_use: AfterUse | None = None


def find_cluster(endpoints: str = "", context: str = "", cluster: str = "") -> ClusterTarget:
    """Resolve the cluster from flags, environment and contexts file. Raises UsageError or ConfigError."""
    context = context or os.environ.get("INFCTL_CONTEXT", "")
    cluster = cluster or os.environ.get("INFCTL_CLUSTER", "")
    if endpoints:
        return ClusterTarget(
            _parse_endpoints(endpoints), cluster or "default", "--endpoints", from_environment(), _token_file()
        )
    if not context and (env := os.environ.get("INFCTL_ENDPOINTS", "")):
        return ClusterTarget(
            _parse_endpoints(env), cluster or "default", "INFCTL_ENDPOINTS", from_environment(), _token_file()
        )
    config = load_contexts()
    name = context or config.default
    if not name:
        raise UsageError(
            "no cluster is configured",
            reason="NoCluster",
            hint="start one with infctl serve MODEL or infctl dev up, "
            f"or use --endpoints HOST:PORT, INFCTL_ENDPOINTS or a context in {config.path}",
        )
    selected = config.contexts.get(name)
    if selected is None:
        raise unknown_context(name, config)
    token_file = _token_file() or selected.read_token_file
    return ClusterTarget(
        endpoints=selected.endpoints,
        cluster=cluster or selected.cluster,
        origin=f"context {name}",
        tls=selected.tls,
        read_token_file=token_file,
        protected=selected.protected,
        login=selected.login,
        login_folder=_find_login_folder(selected),
    )


def _find_login_folder(context: Context) -> Path | None:
    folder = context.tls.cert.parent if context.tls and context.tls.cert else None
    return folder if folder and folder.parent == logins_home() else None


def is_update_due(login_folder: Path) -> bool:
    """Return whether a login should ask for the current control hosts. Its state file's time says when it last did."""
    try:
        return abs(time.time() - (login_folder / "cluster.json").stat().st_mtime) > _LOGIN_UPDATE_SECONDS
    except OSError:
        return False


def _token_file() -> Path | None:
    path = os.environ.get("INFCTL_READ_TOKEN_FILE", "")
    return Path(path).expanduser() if path else None


def _parse_endpoints(text: str) -> tuple[str, ...]:
    endpoints = tuple(part.strip() for part in text.split(",") if part.strip())
    if not endpoints:
        raise UsageError("the list of endpoints is empty", hint="use HOST:PORT[,HOST:PORT...]")
    return endpoints


@asynccontextmanager
async def open_cluster(cluster_target: ClusterTarget) -> AsyncIterator[tuple[Store, Keys]]:
    """Yield a store and the cluster's keys, and close the store on exit."""
    keys = Keys(cluster_target.cluster)
    store = ClusterStore(
        cluster_target.endpoints,
        keys,
        tls=check_files(cluster_target.tls, cluster_target.origin),
        login=cluster_target.login,
    )
    try:
        yield store, keys
        if cluster_target.after_use:
            await cluster_target.after_use(store, keys)
    except StoreUnavailable as error:
        if cluster_target.login_folder and type(error) is StoreUnavailable:
            advice = "if all control hosts have been replaced, run infctl login --control HOST"
            error.hint = "; ".join(filter(None, (error.hint, advice)))
        raise
    finally:
        await store.close()


def actor() -> str:
    """Return user@host, for events and intents."""
    try:
        user = getpass.getuser()
    except KeyError, OSError:
        user = str(os.getuid())
    return f"{user}@{socket.gethostname()}"
