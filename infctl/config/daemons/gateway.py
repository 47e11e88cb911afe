"""The schema of gateway.yaml."""

from pathlib import Path
from typing import Annotated, Literal

from pydantic import AfterValidator, Field

from infctl.config.default_ports import ADMIN_PORT
from infctl.config.host_pattern import host_pattern
from infctl.config.origin import origin
from infctl.config.sections.admission import AdmissionPart
from infctl.config.sections.connections import ConnectionsPart
from infctl.config.sections.limits import LimitsPart
from infctl.config.sections.request_store import RequestStorePart
from infctl.config.sections.tls import EtcdTlsPart, PeerTlsPart, ServerTlsPart
from infctl.config.security.access import Access
from infctl.config.validation.check import Name, Part
from infctl.config.validation.values import LogLevel
from infctl.domain.model import Limits


def _check_listen(text: str) -> str:
    host, colon, port = text.rpartition(":")
    if not colon or not host or not port.isdigit() or int(port) > 65535:
        raise ValueError(f"expected host:port, not {text!r}")
    return text


Listen = Annotated[str, AfterValidator(_check_listen)]


class JournalPart(Part):
    """Stores the tokens of resumable requests, so that another gateway can continue them.

    `quota_bytes` is etcd's `--quota-backend-bytes`. `compact`: whether gateways compact etcd's history; `auto` does so
    only if etcd holds no other program's keys.
    """

    mode: Literal["off", "interval", "sync"] = "interval"
    interval_seconds: float = Field(default=0.25, ge=0.01, le=10)
    quota_bytes: int = Field(default=2 << 30, ge=1 << 20)
    compact: Literal["auto", "always", "never"] = "auto"


class StoragePart(Part):
    """The budget for all that requests store. `max_bytes` is at most, and by default, 60 % of the store's capacity.

    `max_bytes_per_key` defaults to a quarter of it, or to all of it if clients are not authenticated.
    """

    max_bytes: int | None = Field(default=None, ge=1 << 20)
    max_bytes_per_key: int | None = Field(default=None, ge=1 << 20)


class ResponsesPart(Part):
    """Stored responses of `/v1/responses`. `max_bytes` bounds them in this gateway's memory.

    A `retention_seconds` of 0 stores none.
    """

    retention_seconds: float = Field(default=3600.0, ge=0, le=86400)
    max_bytes: int = Field(default=128 << 20, ge=1 << 20)


MAX_IMAGE_COUNT = 10_000
MAX_IMAGE_BYTES = 96 << 20  # in base64, all that the choices of one request may send to workers
MAX_FETCH_SECONDS = 600  # the openai client has given up on its request by then


class ImagesPart(Part):
    """Limits on all media of a chat. `max_pixels` is for one image, and `max_file_bytes` for one URL or local file."""

    max_count: int = Field(default=100, ge=0, le=MAX_IMAGE_COUNT)
    max_bytes: int = Field(default=64 << 20, ge=1024, le=MAX_IMAGE_BYTES)  # SGLang's default for one file
    max_file_bytes: int | None = Field(default=None, ge=1024, le=MAX_IMAGE_BYTES)
    # Phones take photos of 108 megapixels, and SGLang decodes none above 170.
    max_pixels: int = Field(default=110_000_000, ge=1, le=170_000_000)
    max_total_pixels: int = Field(default=400_000_000, ge=1)
    fetch_seconds: float = Field(default=10.0, gt=0, le=MAX_FETCH_SECONDS)


class ToolsPart(Part):
    """The ledger of tool executions. `max_executions` is per principal, within the retention."""

    retention_seconds: float = Field(default=86400.0, ge=3600, le=30 * 86400)
    max_executions: int = Field(default=100_000, ge=1)
    max_result_bytes: int = Field(default=64 << 10, ge=1024, le=1 << 20)


class HistoryPart(Part):
    """The history of requests and events, in `state_dir`. A `retention_days` of 0 turns it off."""

    retention_days: float = Field(default=30.0, ge=0, le=400)  # the sums are kept for 400
    max_bytes: int = Field(default=4 << 30, ge=1 << 20)  # ten million requests and a year of sums


class TracesPart(Part):
    """`endpoint` is the base URL of an OTLP/HTTP collector; without it tracing is off.

    `ratio` is the sampling rate for requests without a `traceparent`.
    """

    endpoint: str = ""
    ratio: float = Field(default=1.0, ge=0, le=1)


class GatewayConfig(Part):
    """`infctl-gateway --config`. `listen` serves clients, `admin` operators and `peer` other gateways.

    `name` defaults to host and port. `state_dir` holds the routing snapshot, which is used if etcd is down at start-up,
    unless it is older than `snapshot_max_age_seconds` (0: never used). `anonymous` also serves clients without
    credentials. `engine_ca` signs the engines' certificates. `max_body_bytes` defaults to 8 MiB, or 24 bytes per token
    of the longest context if that is more. `media_url_hosts` lists the hosts allowed in media URLs; if unset, chats
    allow none, and other routes those with a public address.
    With `stream_ids` set to `on-request`, only clients that ask get event ids and comments.
    `default_model` serves requests that name no model, and with `accept_any_model` those that name an unknown one.
    Streams get `stop_grace_seconds` to finish after a stop, and `restart_grace_seconds` after a restart.
    `cors_origins` lists the web origins whose pages may call the gateway; `*` allows all.
    `access_log` is a file that gets one line for each generation request.
    """

    api_version: Literal["infctl/v1"] = "infctl/v1"
    kind: Literal["GatewayConfig"] = "GatewayConfig"
    cluster: Name = "default"
    name: Name = ""
    endpoints: list[str] = Field(default_factory=list)
    engine_ca: str = ""
    etcd_tls: EtcdTlsPart = Field(default_factory=EtcdTlsPart)
    request_store: RequestStorePart = Field(default_factory=RequestStorePart)
    listen: Listen = "127.0.0.1:8080"
    keys_file: str = ""
    anonymous: bool = False
    public_metrics: bool = False
    open_operator_routes: bool = False
    tls: ServerTlsPart = Field(default_factory=ServerTlsPart)
    connections: ConnectionsPart = Field(default_factory=ConnectionsPart)
    admin: Listen = f"127.0.0.1:{ADMIN_PORT}"
    admin_token_file: str = ""
    admin_tls: ServerTlsPart = Field(default_factory=ServerTlsPart)
    workers: int = Field(default=1, ge=1, le=32)
    share_port: bool = False
    stop_grace_seconds: float = Field(default=5.0, ge=0, le=3600)
    restart_grace_seconds: float = Field(default=900.0, ge=0, le=86400)
    peer: Listen = "127.0.0.1:0"
    peer_tls: PeerTlsPart = Field(default_factory=PeerTlsPart)
    journal: JournalPart = Field(default_factory=JournalPart)
    storage: StoragePart = StoragePart()
    responses: ResponsesPart = Field(default_factory=ResponsesPart)
    tools: ToolsPart = Field(default_factory=ToolsPart)
    state_dir: str = "/var/lib/infctl/gateway"
    snapshot_max_age_seconds: float = Field(default=900.0, ge=0, allow_inf_nan=False)
    max_body_bytes: int | None = Field(default=None, ge=1024)
    max_choices: int = Field(default=2048, ge=1, le=16_384)  # each streamed frame takes a pass over all choices
    max_top_logprobs: int = Field(default=256, ge=0)  # each takes about 300 bytes a token until the request ends
    media_url_hosts: list[Annotated[str, AfterValidator(host_pattern)]] | None = None
    images: ImagesPart = Field(default_factory=ImagesPart)
    keep_alive_seconds: float = Field(default=15.0, gt=0)
    stream_ids: Literal["always", "on-request"] = "always"
    default_model: str = ""
    accept_any_model: bool = False
    cors_origins: list[Annotated[str, AfterValidator(origin)]] = Field(default_factory=list)
    access_log: str = ""
    history: HistoryPart = Field(default_factory=HistoryPart)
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
            keys_file=_resolve_path(self.keys_file),
            tls=self.tls.files(),
            anonymous=self.anonymous,
            public_metrics=self.public_metrics,
            open_operator_routes=self.open_operator_routes,
            admin_token_file=_resolve_path(self.admin_token_file),
            admin_tls=self.admin_tls.files(),
            peer_tls=self.peer_tls.files(),
            engine_ca=_resolve_path(self.engine_ca),
            bounds=self.connections.bounds(),
        )


def _resolve_path(text: str) -> Path | None:
    return Path(text).expanduser().absolute() if text else None
