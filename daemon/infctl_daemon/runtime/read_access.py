"""Who may use the read API of a daemon or a gateway.

In a manual setup, the token file decides. On a host that `infctl cluster` manages, people are known by their client
certificates, and tokens give only metrics, because they are shared (ADR 44).

Invariants: no check needs etcd; a request ends soon after its caller has lost the role; an invalid file is logged
once, and its previous content stays in effect.
"""

import asyncio
import contextlib
import hashlib
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path

from aiohttp import web

from infctl.config.security.people import PEOPLE_FILE, find_cluster_folder, read_people
from infctl.config.security.read_api import read_tokens
from infctl.domain.errors import ConfigError
from infctl.ports.tls import TlsFiles
from infctl_daemon.runtime.bearer import bearer, matches_digest
from infctl_daemon.runtime.file_stamp import file_stamp
from infctl_daemon.runtime.log import Logger, error_fields
from infctl_daemon.runtime.server_tls import ServerTls, common_name

RECHECK_SECONDS = 1.0  # less than an agent takes to learn of a deletion
_PROMETHEUS_PATHS = ("/metrics", "/v1/targets")


class Role(Enum):
    NONE = auto()
    METRICS = auto()
    VIEWER = auto()  # reads no prompts or output
    OPERATOR = auto()
    UNCHECKED = auto()  # the listener has no tokens: it is private, or takes every certificate of a CA


@dataclass(frozen=True, slots=True)
class Caller:
    """`subject` is "" unless a certificate has proved it."""

    role: Role
    subject: str = ""


class _ReloadingFile[T]:
    """A file of credentials. It has no entries until it has been read."""

    def __init__(self, path: Path, read: Callable[[Path], dict[str, T]], log: Logger) -> None:
        self._path = path
        self._read = read
        self._log = log
        self._stamp: tuple[int, int, int] | None = None
        self._content: dict[str, T] = {}
        self.read()

    def read(self) -> dict[str, T]:
        if (stamp := file_stamp(self._path)) != self._stamp:
            self._stamp = stamp
            try:
                self._content = self._read(self._path)
            except ConfigError as error:
                self._log.error("invalid file of credentials; keeping the previous ones", **error_fields(error))
        return self._content


class ReadAccess:
    """The callers of one listener, which must use `tls`. `what` names it in messages. Raises ConfigError."""

    def __init__(self, token_file: Path | None, tls: TlsFiles | None, log: Logger, what: str) -> None:
        folder = find_cluster_folder(token_file, tls.cert if tls else None)
        self._tokens = _ReloadingFile(token_file, _read_roles, log) if token_file else None
        self._people = _ReloadingFile(folder / PEOPLE_FILE, read_people, log) if folder else None
        self.tls: ServerTls | None = None
        if tls and folder and tls.ca is None:
            self.tls = ServerTls(replace(tls, ca=folder / "ca.pem"), log, what, optional=True)  # Prometheus has none
        elif tls:
            self.tls = ServerTls(tls, log, what)

    def identify(self, request: web.BaseRequest) -> Caller:
        if self._people is None:
            return Caller(self._role_of(bearer(request.headers)) if self._tokens else Role.UNCHECKED)
        if person := self._people.read().get(common_name(request)):
            return Caller(Role.VIEWER if person.is_viewer else Role.OPERATOR, person.subject)
        return Caller(Role.NONE if self._role_of(bearer(request.headers)) is Role.NONE else Role.METRICS)

    def _role_of(self, token: str) -> Role:
        roles = self._tokens.read() if self._tokens else {}
        matches = [role for digest, role in roles.items() if matches_digest(token, digest)]
        return matches[0] if matches else Role.NONE

    def refusal(self, request: web.BaseRequest) -> str:
        """Return why the request is rejected, or ""."""
        role = self.identify(request).role
        if role not in (Role.NONE, Role.METRICS) or (role is Role.METRICS and request.path in _PROMETHEUS_PATHS):
            return ""
        if self._people is not None:
            return "this needs the certificate of a current user; the cluster's tokens give only metrics"
        if bearer(request.headers):
            return "invalid token"
        return "this API requires a token: send Authorization: Bearer TOKEN"

    @contextlib.contextmanager
    def cut_when_revoked(self, request: web.BaseRequest) -> Iterator[None]:
        """Abort the request's connection if its caller loses the role meanwhile."""
        caller = self.identify(request)
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def check() -> None:
            nonlocal timer
            if self.identify(request) == caller:
                timer = loop.call_later(RECHECK_SECONDS, check)
            elif request.transport is not None:
                request.transport.abort()

        timer = loop.call_later(RECHECK_SECONDS, check)
        try:
            yield
        finally:
            timer.cancel()


def _read_roles(path: Path) -> dict[str, Role]:
    """Return the role of each token, by its digest. Raises ConfigError."""
    tokens = read_tokens(path).items()
    return {_digest_of(token): Role.VIEWER if is_viewer else Role.OPERATOR for token, is_viewer in tokens}


def _digest_of(entry: bytes) -> str:
    """A file may hold a token's digest in its place."""
    match = re.fullmatch(rb"sha256:([0-9a-f]{64})", entry)
    return match[1].decode() if match else hashlib.sha256(entry).hexdigest()
