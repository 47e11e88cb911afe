"""Aborts requests on this node's engines whose gateway is gone and that no other gateway took over in time.

Invariants: streams are listed when a gateway disappears, not watched; a stream is fenced with a higher term before it
is aborted, so a returning or competing gateway notices; a store outage aborts nothing (R5).
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

import aiohttp
import msgspec

from infctl.config.host_address import within_reach
from infctl.domain.errors import NotReady, RequestStoreUnavailable, StoreError
from infctl.domain.request.machine import RUNNING
from infctl.domain.request.orphans import EngineWork, OrphanAction, exact, judge
from infctl.ports.store import Compare, Put
from infctl.store.codec import BadRecord, decode, encode
from infctl.store.gateway_records import GatewayRecord
from infctl.store.records import StreamRecord
from infctl.store.stamp import now_text
from infctl_daemon.node.cluster.leases import EVENT_TTL
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.groups.group_loop import GroupLoop
from infctl_daemon.proc.procfs import loopback_id
from infctl_daemon.runtime.client_tls import is_refusal

RETRY = 1.0
ASK = 1.0
RETRY_DELAY = 5.0


class OrphanReaper:
    """Call `changed` for each key under `gateways/`, and `begin` once they have all been listed."""

    def __init__(self, context: NodeContext, loops: Mapping[str, GroupLoop]) -> None:
        self._context = context
        self._loops = loops
        self._lives: dict[str, GatewayRecord] = {}
        self._waits: dict[str, asyncio.Task[None]] = {}
        self._begun = False

    def changed(self, name: str, value: bytes | None) -> None:
        """Raises BadRecord."""
        known = self._lives.get(name)
        if value is None:
            if self._lives.pop(name, None) is not None:
                self._gone(known, name, "")
            return
        record = self._lives[name] = decode(GatewayRecord, value)
        if known is not None and known.incarnation != record.incarnation:
            self._gone(known, name, record.started_at)

    def begin(self) -> None:
        """Check for streams whose gateway disappeared while the daemon was down."""
        self._begun = True
        self._gone(None, "", "")

    async def close(self) -> None:
        waits = list(self._waits.values())
        for wait in waits:
            wait.cancel()
        await asyncio.gather(*waits, return_exceptions=True)

    def _gone(self, life: GatewayRecord | None, name: str, before: str) -> None:
        if not self._begun:
            return
        key = f"{name}/{life.incarnation if life else ''}"
        if key not in self._waits:
            task = asyncio.get_running_loop().create_task(self._wait(life, name, before), name=f"orphans of {key}")
            self._waits[key] = task
            task.add_done_callback(lambda _: self._waits.pop(key, None))

    async def _wait(self, life: GatewayRecord | None, name: str, before: str) -> None:
        """Watch the streams of gateway `name` ("": of every absent gateway) that started before `before`."""
        clock = asyncio.get_running_loop().time
        since = clock()
        open_ = await self._read(name, before)
        pause = self._context.limits.resume_window
        while open_:
            await asyncio.sleep(pause)
            pause = RETRY_DELAY
            urls = {work.work.owner: _address(life, work.record) for work in open_}
            answers = {o: o not in self._lives and await self._answers(url) for o, url in urls.items()}
            for work in list(open_):
                try:
                    recorded, revision = await self._now(work)
                except StoreError:
                    continue
                verdict = judge(
                    work.work, recorded, since=since, now=clock(), window=self._context.limits.resume_window,
                    back=self._back(work.work.owner, life), answers=answers.get(work.work.owner, False),
                )  # fmt: skip
                if verdict is OrphanAction.ABORT:
                    try:
                        await self._end(work, revision)
                    except StoreError:
                        continue
                if verdict is not OrphanAction.WAIT:
                    open_.remove(work)

    def _back(self, owner: str, life: GatewayRecord | None) -> bool:
        here = self._lives.get(owner)
        return here is not None and (life is None or here.incarnation == life.incarnation)

    async def _read(self, name: str, before: str) -> list[_Orphan]:
        context = self._context
        ours = self._launches()
        until = asyncio.get_running_loop().time() + context.limits.resume_window  # then the records have expired
        while ours:
            try:
                store = await context.find_request_store()
                listed = await store.range(context.keys.streams)
            except StoreError as error:
                if isinstance(error, RequestStoreUnavailable) and asyncio.get_running_loop().time() > until:
                    context.log.warning("orphans could not be listed", why=error.message, hint=error.hint)
                    break
                await asyncio.sleep(RETRY)
                continue
            found = []
            for kv in listed.kvs:
                try:
                    record = decode(StreamRecord, kv.value)
                except BadRecord:
                    continue
                theirs = record.owner == name if name else record.owner not in self._lives
                early = not before or record.started_at < before
                running = record.launch in ours and record.state in RUNNING and exact(_work(record))
                if theirs and early and running and _can_probe(record):
                    found.append(_Orphan(_work(record), record))
            return found
        return []

    def _launches(self) -> dict[str, GroupLoop]:
        running = ((loop.executor.launch, loop) for loop in self._loops.values())
        return {launch.name: loop for launch, loop in running if launch is not None and launch.engine is not None}

    async def _now(self, left: _Orphan) -> tuple[EngineWork | None, int]:
        """Return the stream's current record and revision. Raises StoreError."""
        store = await self._context.find_request_store()
        kv = await store.get(self._context.keys.stream(left.work.stream))
        if kv is None:
            return None, 0
        try:
            left.record = decode(StreamRecord, kv.value)
        except BadRecord:
            return None, kv.mod_revision
        return _work(left.record), kv.mod_revision

    async def _answers(self, url: str) -> bool:
        """Check whether the gateway still responds: it may have lost only its lease, not its clients.

        Callers skip this if the name is registered again, because the new process would respond at the same address.
        """
        limit = aiohttp.ClientTimeout(total=ASK)
        try:
            # no secret is sent and any response counts, so the certificate is not verified
            async with self._context.http.get(f"{url}/health", timeout=limit, ssl=False) as response:
                return response.status in (200, 401)  # the peer port requires the cluster's key
        except (aiohttp.ClientError, TimeoutError, OSError, ValueError) as error:
            return url.startswith("https://") and is_refusal(error)

    async def _end(self, left: _Orphan, revision: int) -> None:
        """Fence the stream's record and, if that succeeds, abort its request. Raises StoreError."""
        context = self._context
        work = left.work
        why = f"its gateway {work.owner} is gone, and no other gateway took it over"
        over = msgspec.structs.replace(
            left.record, term=work.term + 1, owner=f"node/{context.node}", state="FAILED",
            error=f"unavailable: {why}", updated_at=now_text(),
        )  # fmt: skip
        key = context.keys.stream(work.stream)
        store = await context.find_request_store()
        put = Put(key, encode(over), (await store.grant(EVENT_TTL)).id)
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


def _address(life: GatewayRecord | None, record: StreamRecord) -> str:
    """Return the gateway's peer address if it has one; its client address may be a wildcard."""
    return (life.peer or life.url) if life else (record.owner_peer or record.owner_url)


def _work(record: StreamRecord) -> EngineWork:
    return EngineWork(record.stream, record.owner, record.term, record.state, record.rid, record.launch)
