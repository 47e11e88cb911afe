"""gateway.yaml: the frontend's name, its listeners, where etcd is, what it may cost."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

from pydantic import AfterValidator, Field

from infctl.config.access import Access
from infctl.config.access_part import ConnectionsPart
from infctl.config.admission_part import AdmissionPart
from infctl.config.check import Name, Part
from infctl.config.host_pattern import host_pattern
from infctl.config.limits import LimitsPart
from infctl.config.peer_tls_part import PeerTlsPart
from infctl.config.server_tls_part import ServerTlsPart
from infctl.config.store_tls_part import EtcdTlsPart
from infctl.config.values import LogLevel
from infctl.domain.model import Limits


def _listen(text: str) -> str:
    host, colon, port = text.rpartition(":")
    if not colon or not host or not port.isdigit() or int(port) > 65535:
        raise ValueError(f"expected host:port, not {text!r}")
    return text


Listen = Annotated[str, AfterValidator(_listen)]


class JournalPart(Part):
    """Where requests that asked for resume keep their tokens, so that another gateway can go on with them.

    `quota_bytes` is etcd's own (`--quota-backend-bytes`): past 60 % of it nothing new is journalled.
    """

    mode: Literal["off", "interval", "sync"] = "interval"
    interval_seconds: float = Field(default=0.25, ge=0.01, le=10)
    quota_bytes: int = Field(default=2 << 30, ge=1 << 20)


class TracesPart(Part):
    """`endpoint` is the base URL of a collector that takes OTLP over HTTP; without one no traces are made.

    `ratio` is the share of requests that are traced whose clients sent no `traceparent`.
    """

    endpoint: str = ""
    ratio: float = Field(default=1.0, ge=0, le=1)


class GatewayConfig(Part):
    """`infctl-gateway --config`. `listen` serves clients, `admin` operators; no name means host and port. `peer` is
    where other gateways reach this one.

    `state_dir` keeps the routing snapshot: a gateway that starts while etcd is away serves from it, unless it is older
    than `snapshot_max_age_seconds` (0: never). `anonymous`: who shows neither a key nor a certificate is served, too.
    `engine_ca` has signed the certificates of engines that speak TLS.

    `max_body_bytes` unset: 8 MiB, or 24 bytes for each token of the longest context if that is more. `media_url_hosts`
    are the hosts whose URLs clients may send as media; unset: any host, with a warning.
    """

    api_version: Literal["infctl/v1"] = "infctl/v1"
    kind: Literal["GatewayConfig"] = "GatewayConfig"
    cluster: Name = "default"
    name: Name = ""
    endpoints: list[str] = Field(default_factory=list)
    engine_ca: str = ""
    etcd_tls: EtcdTlsPart = Field(default_factory=EtcdTlsPart)
    listen: Listen = "127.0.0.1:8080"
    keys_file: str = ""
    anonymous: bool = False
    tls: ServerTlsPart = Field(default_factory=ServerTlsPart)
    connections: ConnectionsPart = Field(default_factory=ConnectionsPart)
    admin: Listen = "127.0.0.1:8081"
    admin_token_file: str = ""
    admin_tls: ServerTlsPart = Field(default_factory=ServerTlsPart)
    share_port: bool = False
    stop_grace_seconds: float = Field(default=5.0, ge=0, le=3600)
    peer: Listen = "127.0.0.1:0"
    peer_tls: PeerTlsPart = Field(default_factory=PeerTlsPart)
    journal: JournalPart = Field(default_factory=JournalPart)
    state_dir: str = "/var/lib/infctl/gateway"
    snapshot_max_age_seconds: float = Field(default=900.0, ge=0, allow_inf_nan=False)
    max_body_bytes: int | None = Field(default=None, ge=1024)
    media_url_hosts: list[Annotated[str, AfterValidator(host_pattern)]] | None = None
    keep_alive_seconds: float = Field(default=15.0, gt=0)
    log_level: LogLevel = "info"
    traces: TracesPart = Field(default_factory=TracesPart)
    limits_: LimitsPart = Field(default_factory=LimitsPart, alias="limits")
    admission: AdmissionPart = Field(default_factory=AdmissionPart)

    @property
    def limits(self) -> Limits:
        return self.limits_.to_limits()

    @property
    def access(self) -> Access:
        return Access(
            keys_file=_file(self.keys_file),
            tls=self.tls.files(),
            anonymous=self.anonymous,
            admin_token_file=_file(self.admin_token_file),
            admin_tls=self.admin_tls.files(),
            peer_tls=self.peer_tls.files(),
            engine_ca=_file(self.engine_ca),
            bounds=self.connections.bounds(),
        )


def _file(text: str) -> Path | None:
    return Path(text).expanduser().absolute() if text else None
