"""The `RequestStore` port: what gateways need of the store for request data, which is etcd or Valkey (ADR 20).

Every `Store` is one. It promises less than a `Store` (checked by the request store's contract tests):
* A transaction is atomic only within a partition. Keys `<kind>/<name>...` with the same name form one, as do all
  choices of a request; each idempotency key is its own. Comparisons are certain to guard only the operations of their
  own partition, so a transaction over several may be applied in part although it did not succeed. `orelse` only reads.
* A prefix in a transaction lies within one partition, and comparisons name single keys. `range` and `watch` also take
  all keys of a kind, which may scan the whole store; `scan` takes only those.
* Revisions are comparable only for one key, and only for equality. `TxnResult.revision_of` gives that of a put.
* Every key has a lease, and expires between the end of that lease and one TTL after its own write or renewal. A put
  on a lease that is gone may succeed.
* A watch may skip intermediate values, and may begin with a `Relist`.
* A failover may lose the latest acknowledged writes of any partition.
"""

import re
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Protocol
from urllib.parse import urlsplit

from msgspec import Struct

from infctl.ports.store import Compare, KeyValue, Lease, Op, RangeResult, StoreStatus, TxnResult, Watch
from infctl.ports.tls import TlsFiles

URL_FORMS = (
    "expected valkey://HOST:PORT[/DATABASE], valkey+sentinel://HOST:PORT,.../NAME or valkey+cluster://HOST:PORT,...; "
    "write valkeys for TLS"
)


class RequestStore(Protocol):
    """The methods mean what those of `Store` do. Of the status, only the version and the sizes are meaningful."""

    async def get(self, key: str, *, timeout: float = 5.0) -> KeyValue | None: ...

    async def range(self, prefix: str, *, timeout: float = 10.0) -> RangeResult: ...

    def scan(self, prefix: str, *, timeout: float = 10.0) -> AsyncIterator[KeyValue]: ...

    async def txn(
        self, compares: Sequence[Compare], then: Sequence[Op], orelse: Sequence[Op] = (), *, timeout: float = 5.0
    ) -> TxnResult: ...

    def watch(self, prefix: str, *, start_revision: int) -> Watch: ...

    async def grant(self, ttl_s: float, *, timeout: float = 5.0) -> Lease: ...

    async def keep_alive(self, lease_id: int, *, timeout: float = 1.5) -> float: ...

    async def revoke(self, lease_id: int, *, timeout: float = 5.0) -> None: ...

    async def status(self, *, timeout: float = 5.0) -> StoreStatus: ...


class RequestStoreAddress(Struct, frozen=True, kw_only=True):
    """`mode` is "sentinel", "cluster" or "". `primary` is the name by which the Sentinels know the primary."""

    url: str
    mode: str
    hosts: tuple[tuple[str, int], ...]
    tls: bool
    primary: str
    database: int

    @staticmethod
    def parse(url: str) -> RequestStoreAddress:
        """Raises ValueError, which never quotes the URL, since it may contain a password."""
        if "@" in url:
            raise ValueError("the URL is published in etcd, so it takes no credentials: set user and passwordFile")
        match = re.fullmatch(r"(?:valkey|redis)(s?)(?:\+(sentinel|cluster))?://([^/?#\s]+)(?:/([\w.-]*))?", url)
        if match is None:
            raise ValueError(URL_FORMS)
        secure, mode, authority, path = match.groups("")
        servers = [urlsplit(f"//{server}") for server in authority.split(",")]
        is_valid = {"sentinel": bool(path), "cluster": not path, "": len(servers) == 1 and (path or "0").isdecimal()}
        if not is_valid[mode] or not all(server.hostname for server in servers):
            raise ValueError(URL_FORMS)
        default_port = 26379 if mode == "sentinel" else 6379
        return RequestStoreAddress(
            url=url,
            mode=mode,
            hosts=tuple((str(server.hostname), server.port or default_port) for server in servers),
            tls=bool(secure),
            primary=path if mode else "",
            database=0 if mode else int(path or 0),
        )


class RequestStoreCredentials(Struct, frozen=True, kw_only=True):
    user: str = ""
    password_file: Path | None = None
    tls: TlsFiles | None = None

    def read_password(self) -> str:
        """Return the first line of the password file. Raises OSError and UnicodeError."""
        return self.password_file.read_text("utf-8-sig").partition("\n")[0].strip() if self.password_file else ""


class PrimaryStatus(Struct, frozen=True, kw_only=True):
    """One Valkey server that takes writes, unless it `is_replica`. `max_bytes` is 0 without a limit."""

    version: str
    used_bytes: int
    max_bytes: int
    host_bytes: int
    eviction_policy: str
    is_replica: bool

    @property
    def capacity(self) -> int:
        return self.max_bytes or self.host_bytes
