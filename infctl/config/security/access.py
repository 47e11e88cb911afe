"""A gateway's access settings: authentication, TLS and connection limits.

Invariants: a gateway reachable from other hosts allows anonymous clients only if configured to, and its admin listener
always requires credentials. The settings are checked before it listens.
"""

from dataclasses import dataclass
from pathlib import Path

from infctl.config.host_address import only_this_host
from infctl.config.security.read_api import read_tokens
from infctl.config.security.tls_files import check_files
from infctl.domain.errors import ConfigError
from infctl.ports.tls import TlsFiles


@dataclass(frozen=True, slots=True)
class ConnectionLimits:
    """Times are seconds; a `most_per_address` of 0 means no separate limit."""

    head: float = 10.0
    body: float = 60.0
    idle: float = 75.0
    slow_client: float = 30.0
    most: int = 16384
    most_per_address: int = 0
    header_bytes: int = 32 * 1024  # of one line; a default nginx passes on no more in all lines together


@dataclass(frozen=True, slots=True)
class Access:
    """`tls.cert` and `tls.key` are the gateway's, `tls.ca` its clients' CA; `admin_tls` is the same for operators.

    `anonymous` also serves clients without credentials. `peer_tls.server_name` is in every gateway's certificate and in
    no other. `engine_ca` signs the engines' certificates.
    """

    keys_file: Path | None = None
    tls: TlsFiles | None = None
    anonymous: bool = False
    admin_token_file: Path | None = None
    admin_tls: TlsFiles | None = None
    peer_tls: TlsFiles | None = None
    engine_ca: Path | None = None
    bounds: ConnectionLimits = ConnectionLimits()
    public_metrics: bool = False  # the engines' `/metrics` needs no key
    open_operator_routes: bool = False  # every client may flush caches and profile
    owner_only: bool = False  # of the admin and peer listeners

    @property
    def closed(self) -> bool:
        """Whether clients are authenticated."""
        return self.keys_file is not None or (self.tls is not None and self.tls.ca is not None)

    @property
    def knows_operators(self) -> bool:
        """Whether the admin listener requires a token or a certificate."""
        return self.admin_token_file is not None or (self.admin_tls is not None and self.admin_tls.ca is not None)


def check_access(access: Access, listen: str, admin: str) -> Access:
    """Return `access` if it is safe to listen on these hosts. Raises ConfigError."""
    if not access.closed and not access.anonymous and not only_this_host(listen):
        raise ConfigError(
            f"the gateway would serve anyone who can reach {listen}",
            reason="GatewayOpen",
            hint="set keysFile (see infctl auth key new) or tls.clientCa, or allow it with anonymous: true",
        )
    if not access.knows_operators and not only_this_host(admin):
        raise ConfigError(
            f"the admin listener would serve anyone who can reach {admin}",
            reason="AdminOpen",
            hint="set adminTokenFile or adminTls.clientCa, or bind admin to 127.0.0.1",
        )
    if access.tls is not None and access.tls.cert is None:
        raise ConfigError("TLS for clients needs a server certificate", hint="set tls.cert and tls.key")
    check_files(access.tls, "tls", "TLS for clients")
    check_files(access.admin_tls, "adminTls", "TLS for operators")
    check_files(access.peer_tls, "peerTls", "TLS between gateways")
    check_files(TlsFiles(ca=access.engine_ca), "engineCa", "TLS of engines")
    if access.admin_token_file is not None:
        read_tokens(access.admin_token_file)
    if access.keys_file is not None:
        from infctl.config.security.api_keys import load_keys  # pydantic: slow to load, and not needed without a file

        load_keys(access.keys_file)
    return access
