"""Settings of the node daemon's read-only API, and its token files.

Invariant: other hosts need a token or a client certificate; otherwise the daemon refuses to start.
"""

import ipaddress
import os
import stat
from dataclasses import dataclass
from pathlib import Path

from infctl.config.default_ports import NODE_PORT
from infctl.config.host_address import only_this_host
from infctl.config.security.tls_files import check_files
from infctl.domain.errors import ConfigError
from infctl.ports.tls import TlsFiles

DEFAULT = f"127.0.0.1:{NODE_PORT}"
SHORTEST_TOKEN = 16


@dataclass(frozen=True, slots=True)
class ReadApi:
    """`tls.cert` and `tls.key` are the server's, `tls.ca` its clients' CA. `advertise` is the published host:port."""

    host: str = "127.0.0.1"
    port: int = NODE_PORT
    advertise: str = ""
    token_file: Path | None = None
    tls: TlsFiles | None = None
    owner_only: bool = False

    @property
    def loopback(self) -> bool:
        return only_this_host(self.host)

    @property
    def knows_operators(self) -> bool:
        """Whether the API requires a token or a certificate."""
        return self.token_file is not None or (self.tls is not None and self.tls.ca is not None)

    @property
    def wildcard(self) -> bool:
        return not self.host or (_is_ip(self.host) and ipaddress.ip_address(self.host).is_unspecified)


def host_port(text: str) -> tuple[str, int]:
    """Parse `HOST:PORT`, with an IPv6 address in brackets. Raises ValueError."""
    host, colon, port = text.rpartition(":")
    if not colon or not host or not port.isdigit() or int(port) > 65535 or (":" in host and not host.startswith("[")):
        raise ValueError(f"expected host:port, not {text!r}")
    return host.strip("[]"), int(port)


def check_read_api(api: ReadApi, origin: str) -> ReadApi:
    """Return `api` if it is safe to listen. Raises ConfigError naming `origin`."""
    if not api.loopback and not api.knows_operators:
        raise ConfigError(
            f"{origin}: the read API would listen on {api.host} without authentication",
            reason="ReadApiOpen",
            hint="set readApi.tokenFile or readApi.tls with clientCa, or listen on 127.0.0.1",
        )
    if api.wildcard and not api.advertise:
        raise ConfigError(
            f"{origin}: other hosts cannot connect to {api.host}",
            hint="set readApi.advertise to the host:port at which this node is reachable",
        )
    if api.tls is not None and api.tls.cert is None:
        raise ConfigError(f"{origin}: TLS needs a server certificate", hint="set readApi.tls.cert and readApi.tls.key")
    check_files(api.tls, origin, "TLS of the read API")
    if api.token_file is not None:
        read_tokens(api.token_file)
    return api


def read_token(path: Path) -> bytes:
    """Read a client's token from a file that only its owner can read. Raises ConfigError."""
    token = _read_private_file(path)
    _check_token(path, token)
    return token


def read_tokens(path: Path) -> dict[bytes, bool]:
    """Read the tokens that a listener accepts, one per line. Raises ConfigError.

    The value is True for `viewer TOKEN`, which gives no access to prompts and output.
    """
    tokens = {}
    for line in [line for line in _read_private_file(path).splitlines() if line.strip()] or [b""]:
        token = line.removeprefix(b"viewer ").strip()
        _check_token(path, token)
        tokens[token] = line.startswith(b"viewer ")
    return tokens


def _read_private_file(path: Path) -> bytes:
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            mode = stat.S_IMODE(os.fstat(fd).st_mode)
            token = os.read(fd, 4096).strip()
        finally:
            os.close(fd)
    except OSError as error:
        raise ConfigError(f"token file {path}: {error.strerror or error}") from None
    if mode & 0o077:
        raise ConfigError(
            f"token file {path} can be read by others (mode {mode:04o})", reason="TokenExposed", hint="chmod 600 it"
        )
    return token


def _check_token(path: Path, token: bytes) -> None:
    if len(token) < SHORTEST_TOKEN or len(token.split()) != 1 or not token.isascii():
        raise ConfigError(
            f"token file {path}: expected one word of at least {SHORTEST_TOKEN} characters",
            hint="for example: openssl rand -hex 32",
        )


def _is_ip(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
