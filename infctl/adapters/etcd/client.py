"""`EtcdStore`: the `Store` port on etcd.

Invariants:
* a write is resent only if no member can have received it; an unknown outcome raises `StoreUnavailable`;
* reads are linearizable, and are retried on other members within their timeout;
* a replaced database is never used before `accept_replacement`, not even to confirm a lost lease. A member of another
  cluster is dropped. After the revision goes backwards, or a required write is missing, every call fails with
  `StoreReplaced`, even once the new database has caught up.
"""

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from typing import IO, Any, Self

import grpc.aio

from infctl.adapters.etcd.channel import Member, Members
from infctl.adapters.etcd.convert import (
    delete_request,
    key_range,
    key_value,
    put_request,
    range_request,
    txn_request,
    txn_result,
)
from infctl.adapters.etcd.errors import (
    FUTURE_REVISION,
    another_cluster,
    certainly_not_sent,
    classify,
    lost_writes,
    replaced,
    stands_still,
)
from infctl.adapters.etcd.messages import message
from infctl.adapters.etcd.watch import EtcdWatch
from infctl.domain.errors import LeaseLost, StoreDenied, StoreUnavailable
from infctl.ports.login import PasswordLogin
from infctl.ports.store import (
    SOME_LEADER,
    Compare,
    Delete,
    Get,
    KeyValue,
    Lease,
    Op,
    Put,
    RangeResult,
    StoreStatus,
    TxnResult,
)
from infctl.ports.tls import TlsFiles

_ROUND_PAUSE_S = 0.1  # between two rounds over the members
_REFUSED_FOR_S = 1.0  # how long a call retries while every member refuses connections
# responses to these are never older than the revision known when they were sent
_LINEARIZABLE = frozenset(("Range", "Put", "DeleteRange", "Txn", "LeaseGrant"))
_MIN_ATTEMPT_S = 1.0  # a member gets at least this long before a read turns to the next
_VERIFY_TIMEOUT_S = 1.0
_SCAN_PAGE = 500
_NO_OP = message("TxnRequest")()  # needs no permission, and is answered from the member's own state

_log = logging.getLogger(__name__)


class EtcdStore:
    """Connects on the first call. Use it in one event loop, and `close()` it or use `async with`."""

    def __init__(
        self, endpoints: Sequence[str], *, tls: TlsFiles | None = None, login: PasswordLogin | None = None
    ) -> None:
        self._members = Members(endpoints, tls, login)
        self._watches: set[EtcdWatch] = set()
        self._closed = self._status_denied = False
        self._cluster_id = 0
        self._revision = 0
        self._replaced: StoreUnavailable | None = None
        self._required: tuple[str, int] | None = None
        self._verified_failures = 0
        self._was_replaced = asyncio.Event()
        self.replacements = 0  # accepted so far

    @property
    def endpoint(self) -> str:
        """The member in use."""
        return self._members.current.target

    @property
    def revision(self) -> int:
        """The highest revision seen in any response."""
        return self._revision

    @property
    def cluster_id(self) -> int:
        return self._cluster_id

    @property
    def is_replaced(self) -> bool:
        """Whether the database was replaced, so that all calls fail."""
        return self._replaced is not None

    @property
    def replaced(self) -> str:
        """Why the database is considered replaced; empty if it is not."""
        return self._replaced.message if self._replaced else ""

    def require(self, key: str, version: int) -> None:
        self._required = key, version

    async def wait_replaced(self) -> None:
        await self._was_replaced.wait()

    def accept_replacement(self) -> None:
        self._replaced = self._required = None
        self._cluster_id = self._revision = 0
        self._members.trust_all()
        self._was_replaced.clear()
        self.replacements += 1

    async def get(self, key: str, *, timeout: float = 5.0) -> KeyValue | None:
        response = await self.call("Range", range_request(key, prefix=False), timeout, read=True)
        return key_value(response.kvs[0]) if response.kvs else None

    async def range(
        self, prefix: str, *, limit: int = 0, revision: int = 0, keys_only: bool = False, timeout: float = 10.0
    ) -> RangeResult:
        """Read all keys under `prefix`. Raises Compacted if `revision` is no longer available."""
        request = range_request(prefix, prefix=True, limit=limit, revision=revision, keys_only=keys_only)
        response = await self.call("Range", request, timeout, read=True)
        kvs = tuple(key_value(kv) for kv in response.kvs)
        return RangeResult(kvs, revision or response.header.revision, response.more)

    async def scan(self, prefix: str, *, timeout: float = 10.0) -> AsyncIterator[KeyValue]:
        request = range_request(prefix, prefix=True, limit=_SCAN_PAGE)
        while True:
            page = await self.call("Range", request, timeout, read=True)
            for kv in page.kvs:
                yield key_value(kv)
            if not page.more:
                return
            request.key = page.kvs[-1].key + b"\0"

    async def put(self, key: str, value: bytes, *, lease: int = 0, timeout: float = 5.0) -> int:
        response = await self.call("Put", put_request(Put(key, value, lease)), timeout)
        return int(response.header.revision)

    async def txn(
        self,
        compares: Sequence[Compare],
        then: Sequence[Op],
        orelse: Sequence[Op] = (),
        *,
        timeout: float = 5.0,
    ) -> TxnResult:
        """See the port. A single unconditional `Delete` works on a full database, too."""
        match list(then):
            case [Delete() as delete] if not compares and not orelse:
                # once the file is larger than the quota, old servers refuse every transaction, but never this call
                response = await self.call("DeleteRange", delete_request(delete), timeout)
                return TxnResult(True, response.header.revision, deleted=response.deleted)
        if compares and not then and not orelse:
            # etcd answers a transaction without operations from the member's own, perhaps old, state
            result = await self.txn(compares, (Get(compares[0].key),), (Get(compares[0].key),), timeout=timeout)
            return TxnResult(result.succeeded, result.revision)
        read = all(isinstance(op, Get) for op in (*then, *orelse))
        response = await self.call("Txn", txn_request(compares, then, orelse), timeout, read=read)
        if not orelse and set(map(type, then)) == {Put}:  # skip decoding the results of a batch of puts
            return TxnResult(response.succeeded, response.header.revision)
        return txn_result(response)

    async def grant(self, ttl_s: float, *, timeout: float = 5.0) -> Lease:
        """Grant a lease. An unknown outcome leaves at most an unused lease that expires."""
        request = message("LeaseGrantRequest")(ttl=max(1, math.ceil(ttl_s)))
        response = await self.call("LeaseGrant", request, timeout)
        if response.error or not response.id:
            raise StoreUnavailable(f"etcd granted no lease: {response.error}")
        return Lease(response.id, float(response.ttl))

    async def keep_alive(self, lease_id: int, *, timeout: float = 1.5) -> float:
        """Renew once on a separate stream, so that a hung member costs at most `timeout`."""
        member = self._get_member()
        known_revision = self._revision
        request = message("LeaseKeepAliveRequest")(id=lease_id)
        with self._open_stream(member, "LeaseKeepAlive", request, timeout) as call:
            response = await call.read()
        if response is grpc.aio.EOF:
            self._members.rotate(member)
            raise StoreUnavailable("etcd ended the keep-alive without a response")
        self.check_header(member, response.header)
        if response.ttl <= 0:
            if response.header.revision < known_revision:
                # a lagging member or another database: neither can confirm a lost lease
                self._members.rotate(member)
                raise StoreUnavailable(
                    f"{member.target} does not know lease {lease_id:x}, but its revision is out of date"
                )
            raise LeaseLost(f"lease {lease_id:x} no longer exists")
        return float(response.ttl)

    async def time_to_live(self, lease_id: int, *, timeout: float = 5.0) -> float:
        """Return the lease's remaining seconds. Raises LeaseLost."""
        response = await self.call(
            "LeaseTimeToLive", message("LeaseTimeToLiveRequest")(id=lease_id), timeout, read=True
        )
        if response.ttl < 0:
            raise LeaseLost(f"lease {lease_id:x} no longer exists")
        return float(response.ttl)

    async def revoke(self, lease_id: int, *, timeout: float = 5.0) -> None:
        try:
            await self.call("LeaseRevoke", message("LeaseRevokeRequest")(id=lease_id), timeout)
        except LeaseLost:
            return

    def watch(self, prefix: str, *, start_revision: int, quiet: bool = False) -> EtcdWatch:
        """See `EtcdWatch`; it is closed with the store if not before."""
        watch = EtcdWatch(self, self._members, prefix, start_revision, on_close=self._watches.discard, quiet=quiet)
        self._watches.add(watch)
        return watch

    async def compact(self, revision: int, *, timeout: float = 5.0, physical: bool = False) -> None:
        """Discard the history before `revision`. Raises Compacted if that was already done.

        `physical` waits until it is removed from the file, which a defragmentation needs to free space.
        """
        await self.call("Compact", message("CompactionRequest")(revision=revision, physical=physical), timeout)

    async def download(self, file: IO[bytes], *, timeout: float) -> None:
        """Write the current member's database and then its SHA-256, as `etcdctl snapshot save` does."""
        with self._open_stream(self._get_member(), "Snapshot", message("SnapshotRequest")(), timeout) as call:
            async for response in call:
                file.write(response.blob)

    @contextmanager
    def _open_stream(self, member: Member, rpc: str, request: Any, timeout: float) -> Iterator[Any]:
        """Send one request, and yield the call from which to read the responses."""

        async def send_request() -> AsyncIterator[Any]:
            yield request

        call = member.stream(rpc, send_request(), timeout)
        try:
            yield call
        except grpc.aio.AioRpcError as error:
            self._members.rotate(member)
            raise member.failure(error.code().name, error.details() or "") from None
        except asyncio.CancelledError:
            self._raise_if_cancelled_by_grpc()
            raise
        finally:
            call.cancel()

    async def status(self, *, timeout: float = 5.0) -> StoreStatus:
        """Return the current member's status; its revision may lag.

        Some releases reserve `Status` for root. Only then is a quorum needed, and the leader is not named.
        """
        if self._status_denied:
            from infctl.adapters.etcd.metrics import version_and_sizes  # httpx is slow to import

            header = (await self.call("Txn", _NO_OP, timeout, read=True)).header
            version, size = await version_and_sizes(self._members.current, timeout)
            return StoreStatus(version, header.cluster_id, header.member_id, SOME_LEADER, header.revision, *size)
        try:
            response = await self.call("Status", message("StatusRequest")(), timeout, read=True)
        except StoreDenied:
            self._status_denied = True
            return await self.status(timeout=timeout)
        header = response.header
        sizes = (response.db_size, response.db_size_in_use, response.db_size_quota)
        return StoreStatus(
            response.version, header.cluster_id, header.member_id, response.leader, header.revision, *sizes
        )

    async def holds_only(self, prefix: str, *, timeout: float = 5.0) -> bool:
        start, end = key_range(prefix, prefix=True)
        for key, range_end in ((b"\0", start), (end, b"\0")):
            request = message("RangeRequest")(key=key, range_end=range_end, count_only=True)
            if (await self.call("Range", request, timeout, read=True)).count:
                return False
        return True

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close every watch and connection. Calls still running raise StoreUnavailable."""
        self._closed = True
        for watch in list(self._watches):
            await watch.aclose()
        await self._members.close()

    async def call(self, rpc: str, request: Any, timeout: float, *, read: bool = False) -> Any:
        """Call within `timeout`. A `read` may be retried; a write only if it was certainly not sent."""
        return await self._call(rpc, request, timeout, read=read, verifies=rpc != "Status")

    async def _verify_history(self, timeout: float) -> None:
        """A restore breaks every connection, so look for the required write after each failure."""
        if self._required is None or self._verified_failures == self._members.failures:
            return
        key, version = self._required
        failures = self._members.failures
        response = await self._call("Range", range_request(key, prefix=False), timeout, read=True, verifies=False)
        if not response.kvs or response.kvs[0].version < version:
            raise self.hold(lost_writes(key))
        self._verified_failures = failures

    async def _call(self, rpc: str, request: Any, timeout: float, *, read: bool, verifies: bool) -> Any:
        loop = asyncio.get_running_loop()
        started = loop.time()
        deadline = started + timeout
        failures = 0
        is_server_busy = False
        stale_member: Member | None = None
        specific_failure: StoreUnavailable | None = None
        while True:
            if verifies:
                await self._verify_history(deadline - loop.time())
            member = self._get_member()
            remaining = deadline - loop.time()
            untried_members = max(1, len(self._members) - failures)
            member_timeout = max(_MIN_ATTEMPT_S, remaining / untried_members) if read else remaining
            is_linearizable = rpc in _LINEARIZABLE and (rpc != "Txn" or bool(request.success or request.failure))
            known_revision = self._revision if is_linearizable else 0
            code = ""
            text = ""
            try:
                response = await member.unary(
                    rpc, request, min(remaining, member_timeout), require_leader=rpc != "Status"
                )
            except grpc.aio.AioRpcError as error:
                code = error.code().name
                text = error.details() or ""
                failure = member.failure(code, text)
            except asyncio.CancelledError:
                self._raise_if_cancelled_by_grpc()
                raise
            else:
                self.check_header(member, response.header)  # first: another cluster's revision says nothing about ours
                revision = response.header.revision
                is_stale = 0 < revision < known_revision
                # old servers can serve a stale read after a pause, so confirm a read; a write cannot be stale
                if is_stale and (stale_member is not None or not read):
                    raise self.hold(replaced(known_revision, revision))
                if not is_stale:
                    return response
                stale_member = member
                failure = replaced(known_revision, revision)
                _log.warning(
                    "%s responded with revision %d after %d: retrying", member.target, revision, known_revision
                )
            if isinstance(failure, LeaseLost):
                await self._verify_same_database(member, known_revision, deadline)
            if not isinstance(failure, StoreUnavailable) or isinstance(failure, StoreDenied):
                raise failure
            self._members.rotate(member)
            failures += 1
            is_server_busy = is_server_busy or stands_still(text)
            if failure.reason != StoreUnavailable.reason:
                specific_failure = failure
            is_retryable_read = read and FUTURE_REVISION not in text
            may_retry = stale_member is not None or certainly_not_sent(code, text) or is_retryable_read
            is_round_over = failures >= len(self._members) and failures % max(1, len(self._members)) == 0
            now = loop.time()
            have_all_refused = is_round_over and not is_server_busy and now - started > _REFUSED_FOR_S
            if not may_retry or now + _ROUND_PAUSE_S >= deadline or have_all_refused:
                raise specific_failure or failure
            if is_round_over:
                await asyncio.sleep(_ROUND_PAUSE_S)

    async def _verify_same_database(self, member: Member, known_revision: int, deadline: float) -> None:
        """Verify that the member which reported a lost lease still serves our database; raise if not.

        It has applied the failed request, so it cannot be behind any revision known when that was sent.
        """
        remaining = deadline - asyncio.get_running_loop().time()
        try:
            response = await member.unary(
                "Txn", _NO_OP, max(0.1, min(_VERIFY_TIMEOUT_S, remaining)), require_leader=False
            )
        except grpc.aio.AioRpcError as error:
            raise classify("UNAVAILABLE", error.details() or "") from None
        except asyncio.CancelledError:
            self._raise_if_cancelled_by_grpc()
            raise
        self.check_header(member, response.header)
        if response.header.revision < known_revision:
            raise self.hold(replaced(known_revision, response.header.revision))

    def _get_member(self) -> Member:
        if self._closed:
            raise StoreUnavailable("the store is closed")
        if self._replaced is not None:
            raise StoreUnavailable(self._replaced.message, reason=self._replaced.reason, hint=self._replaced.hint)
        return self._members.current

    def _raise_if_cancelled_by_grpc(self) -> None:
        """gRPC cancels a call whose channel is closed, or whose write races with its end. The caller must go on."""
        task = asyncio.current_task()
        if task is not None and not task.cancelling():
            why = "the store was closed during the call" if self._closed else "gRPC cancelled the call to etcd"
            raise StoreUnavailable(why) from None

    def hold(self, error: StoreUnavailable) -> StoreUnavailable:
        """Refuse all further calls; return the error to raise."""
        if self._replaced is None:
            self._replaced = error
            self._was_replaced.set()
            _log.error("%s: this store is no longer used (%s)", error.message, error.hint)
        return error

    def check_header(self, member: Member, header: Any) -> None:
        """Reject responses from another cluster, and track the highest revision."""
        if self._cluster_id and header.cluster_id and header.cluster_id != self._cluster_id:
            error = another_cluster(self._cluster_id, header.cluster_id, member.target)
            if not member.foreign:
                _log.error("%s: this member is no longer used (%s)", error.message, error.hint)
            member.foreign = True
            self._members.rotate(member)
            raise self.hold(error) if not len(self._members) else error
        self._cluster_id = self._cluster_id or header.cluster_id
        self._revision = max(self._revision, header.revision)
