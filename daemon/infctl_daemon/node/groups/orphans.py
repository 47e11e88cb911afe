"""Aborts requests on this node's engines whose gateway is gone and that no other gateway took over in time.

Invariants: streams are listed when a gateway disappears, not watched; a stream is fenced with a higher term before it
is aborted, so a returning or competing gateway notices; a store outage aborts nothing (R5).
"""

import asyncio
from collections.abc import Mapping

import aiohttp
import msgspec

from infctl.config.host_address import within_reach
from infctl.domain.errors import NotReady, RequestStoreUnavailable, StoreError
from infctl.domain.request.machine import RUNNING
from infctl.domain.request.orphans import EngineWork, OrphanAction, has_full_rid, judge
from infctl.ports.store import Compare, Put
from infctl.store.codec import BadRecord, decode, encode
from infctl.store.records.cluster import StreamRecord
from infctl.store.records.gateways import GatewayRecord
from infctl.store.stamp import now_text
from infctl_daemon.node.cluster.leases import EVENT_TTL
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.groups.group_loop import GroupLoop
from infctl_daemon.proc.procfs import loopback_id
from infctl_daemon.runtime.client_tls import is_refusal
from infctl_daemon.runtime.tasks import TaskSet, cancel_and_wait

STORE_RETRY_SECONDS = 1.0
PROBE_TIMEOUT = 1.0
RETRY_DELAY = 5.0


class OrphanReaper:
    """Call `changed` for each key under `gateways/`, and `begin` once they have all been listed."""

    def __init__(self, context: NodeContext, loops: Mapping[str, GroupLoop]) -> None:
        self._context = context
        self._loops = loops
        self._gateways: dict[str, GatewayRecord] = {}
        self._reapers = TaskSet()
        self._is_listed = False

    def changed(self, name: str, value: bytes | None) -> None:
        """Raises BadRecord."""
        previous = self._gateways.get(name)
        if value is None:
            if self._gateways.pop(name, None) is not None:
                self._on_gateway_gone(previous, name, "")
            return
        record = self._gateways[name] = decode(GatewayRecord, value)
        if previous is not None and previous.incarnation != record.incarnation:
            self._on_gateway_gone(previous, name, record.started_at)

    def begin(self) -> None:
        """Check for streams whose gateway disappeared while the daemon was down."""
        self._is_listed = True
        self._on_gateway_gone(None, "", "")

    async def close(self) -> None:
        await cancel_and_wait(*self._reapers)

    def _on_gateway_gone(self, gateway: GatewayRecord | None, name: str, started_before: str) -> None:
        if not self._is_listed:
            return
        task_name = f"orphans of {name}/{gateway.incarnation if gateway else ''}"
        if not self._reapers.is_running(task_name):
            self._reapers.start(self._reap(gateway, name, started_before), task_name)

    async def _reap(self, gateway: GatewayRecord | None, name: str, started_before: str) -> None:
        """Watch the streams of gateway `name` ("": of every absent gateway) that started before `started_before`."""
        clock = asyncio.get_running_loop().time
        gone_at = clock()
        orphans = await self._list_orphans(name, started_before)
        pause = self._context.limits.resume_window
        while orphans:
            await asyncio.sleep(pause)
            pause = RETRY_DELAY
            urls = {orphan.work.owner: _address_of(gateway, orphan.record) for orphan in orphans}
            responding = {
                owner: owner not in self._gateways and await self._is_responding(url) for owner, url in urls.items()
            }
            for orphan in list(orphans):
                try:
                    recorded, revision = await self._reread(orphan)
                except StoreError:
                    continue
                verdict = judge(
                    orphan.work, recorded, since=gone_at, now=clock(), window=self._context.limits.resume_window,
                    back=self._is_back(orphan.work.owner, gateway), answers=responding.get(orphan.work.owner, False),
                )  # fmt: skip
                if verdict is OrphanAction.ABORT:
                    try:
                        await self._abort(orphan, revision)
                    except StoreError:
                        continue
                if verdict is not OrphanAction.WAIT:
                    orphans.remove(orphan)

    def _is_back(self, owner: str, gateway: GatewayRecord | None) -> bool:
        registered = self._gateways.get(owner)
        return registered is not None and (gateway is None or registered.incarnation == gateway.incarnation)

    async def _list_orphans(self, name: str, started_before: str) -> list[_Orphan]:
        context = self._context
        launches = self._launches()
        deadline = asyncio.get_running_loop().time() + context.limits.resume_window  # then the records have expired
        while launches:
            try:
                records = await context.list_streams(launches, RUNNING)
            except StoreError as error:
                if isinstance(error, RequestStoreUnavailable) and asyncio.get_running_loop().time() > deadline:
                    context.log.warning("orphans could not be listed", why=error.message, hint=error.hint)
                    break
                await asyncio.sleep(STORE_RETRY_SECONDS)
                continue
            orphans = []
            for record in records:
                is_owner_gone = record.owner == name if name else record.owner not in self._gateways
                is_old_enough = not started_before or record.started_at < started_before
                work = _work_of(record)
                if is_owner_gone and is_old_enough and has_full_rid(work) and _can_probe(record):
                    orphans.append(_Orphan(work, record))
            return orphans
        return []

    def _launches(self) -> dict[str, GroupLoop]:
        running = ((loop.executor.launch, loop) for loop in self._loops.values())
        return {launch.name: loop for launch, loop in running if launch is not None and launch.engine is not None}

    async def _reread(self, orphan: _Orphan) -> tuple[EngineWork | None, int]:
        """Return the stream's current record and revision. Raises StoreError."""
        store = await self._context.find_request_store()
        kv = await store.get(self._context.keys.stream(orphan.work.stream))
        if kv is None:
            return None, 0
        try:
            orphan.record = decode(StreamRecord, kv.value)
        except BadRecord:
            return None, kv.mod_revision
        return _work_of(orphan.record), kv.mod_revision

    async def _is_responding(self, url: str) -> bool:
        """Check whether the gateway still responds: it may have lost only its lease, not its clients.

        Callers skip this if the name is registered again, because the new process would respond at the same address.
        """
        timeout = aiohttp.ClientTimeout(total=PROBE_TIMEOUT)
        try:
            # no secret is sent and any response counts, so the certificate is not verified
            async with self._context.http.get(f"{url}/health", timeout=timeout, ssl=False) as response:
                return response.status in (200, 401)  # the peer port requires the cluster's key
        except (aiohttp.ClientError, TimeoutError, OSError, ValueError) as error:
            return url.startswith("https://") and is_refusal(error)

    async def _abort(self, orphan: _Orphan, revision: int) -> None:
        """Fence the stream's record and, if that succeeds, abort its request. Raises StoreError."""
        context = self._context
        work = orphan.work
        why = f"its gateway {work.owner} is gone, and no other gateway took it over"
        fenced = msgspec.structs.replace(
            orphan.record, term=work.term + 1, owner=f"node/{context.node}", state="FAILED",
            error=f"unavailable: {why}", updated_at=now_text(),
        )  # fmt: skip
        key = context.keys.stream(work.stream)
        store = await context.find_request_store()
        put = Put(key, encode(fenced), (await store.grant(EVENT_TTL)).id)
        if not (await store.txn([Compare.unchanged(key, revision)], [put])).succeeded:
            return
        loop = self._launches().get(work.launch)
        launch = loop.executor.launch if loop is not None else None
        if launch is None or launch.engine is None:
            return
        try:
            await launch.engine.abort(work.rid)
        except NotReady as error:
            context.log.warning("an orphan could not be aborted", stream=work.stream, why=error.message)
            return
        context.events.emit(
            "stream.orphan-aborted", f"stream/{work.stream}", reason="owner-gone", message=why,
            stream=work.stream, launch=work.launch, rid=work.rid, gateway=work.owner,
        )  # fmt: skip
        context.log.info("stream.orphan_aborted", stream=work.stream, launch=work.launch, gateway=work.owner)


class _Orphan:
    """A stream whose gateway is gone, with its last read record."""

    __slots__ = ("record", "work")

    def __init__(self, work: EngineWork, record: StreamRecord) -> None:
        self.work = work
        self.record = record


def _can_probe(record: StreamRecord) -> bool:
    """Check that the gateway can be probed. One on another host's loopback may be alive, so it is left alone (R5)."""
    return within_reach(record.owner_peer, record.owner_loopback, loopback_id())


def _address_of(gateway: GatewayRecord | None, record: StreamRecord) -> str:
    """Return the gateway's peer address if it has one; its client address may be a wildcard."""
    return (gateway.peer or gateway.url) if gateway else (record.owner_peer or record.owner_url)


def _work_of(record: StreamRecord) -> EngineWork:
    return EngineWork(record.stream, record.owner, record.term, record.state, record.rid, record.launch)
