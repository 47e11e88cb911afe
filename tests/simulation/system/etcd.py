"""The program `etcd` of the simulation: one member, which serves a `MemoryStore`. Its data outlive the process."""

import argparse
import asyncio
import bisect
import copy
import random
from pathlib import Path

from infctl.adapters.etcd.convert import _RELATION, _TARGET
from infctl.adapters.etcd.errors import FUTURE_REVISION
from infctl.adapters.etcd.messages import RPCS, message
from infctl.domain.errors import Compacted, LeaseLost, StoreError, StoreUnavailable
from infctl.ports.store import Compare, Delete, Get, KeyValue, Op, Put, WatchEvent
from infctl_daemon.engine.sim.ipc import Messages, dump
from tests.simulation.system import kernel
from tests.simulation.system.rpc import CANCEL
from tests.support.store.memory_store import MemoryStore

VERSION = "3.5.30"
COMMIT_SECONDS = 0.002  # a write to an SSD, which all waiting requests share
_RELATIONS = {number: relation for relation, number in _RELATION.items()}
_TARGETS = {number: target for target, number in _TARGET.items()}
_WRITES = ("Put", "DeleteRange", "Txn", "LeaseGrant", "LeaseRevoke")
_ERRORS = {
    LeaseLost: ("NOT_FOUND", "etcdserver: requested lease not found"),
    Compacted: ("OUT_OF_RANGE", "etcdserver: mvcc: required revision has been compacted"),
    StoreUnavailable: ("OUT_OF_RANGE", f"etcdserver: mvcc: {FUTURE_REVISION}"),
}

databases: dict[str, MemoryStore] = {}  # by data folder


def take_snapshot() -> dict[str, MemoryStore]:
    """Copy the data. After `databases.update(snapshot)`, the next start of etcd has lost its later history."""
    snapshot = {folder: copy.copy(store) for folder, store in databases.items()}
    for store in snapshot.values():
        store.history = list(store.history)
        store._current = dict(store._current)
        store._versions = {key: list(versions) for key, versions in store._versions.items()}
        store._leases = {number: type(old)(old.ttl, 0.0, set(old.keys)) for number, old in store._leases.items()}
    return snapshot


def _read_key(request) -> str:
    return request.key.decode().lstrip("\0")


def _read_op(op) -> Op:
    if op.HasField("put"):
        return Put(_read_key(op.put), op.put.value, op.put.lease, keep_lease=op.put.ignore_lease)
    if op.HasField("delete"):
        return Delete(_read_key(op.delete), prefix=bool(op.delete.range_end))
    return Get(_read_key(op.range), prefix=bool(op.range.range_end), limit=op.range.limit)


def _read_compare(compare) -> Compare:
    target = _TARGETS[compare.target]
    return Compare(
        key=_read_key(compare),
        target=target,
        relation=_RELATIONS[compare.result],
        operand=getattr(compare, target.value),
        prefix=bool(compare.range_end),
    )


def _encode(kv: KeyValue | WatchEvent, *, keys_only: bool = False) -> dict:
    return {
        "key": kv.key.encode(),
        "value": None if keys_only else kv.value,
        "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision,
        "version": getattr(kv, "version", 0),
        "lease": kv.lease,
    }


class Server:
    def __init__(self, store: MemoryStore) -> None:
        self.requests: asyncio.Queue[tuple] = asyncio.Queue()
        self._store = store
        self._watches: dict[tuple[asyncio.Transport, int], str] = {}  # the prefix, by connection and call
        self._sent_revision = store.revision
        store._watches = {self}
        store._next_lease = random.getrandbits(62)  # etcd never repeats an id, even after a restore
        store.unavailable = False  # renews all leases

    async def run(self) -> None:
        while True:
            batch = [await self.requests.get()]
            if batch[0][1] in _WRITES:
                await asyncio.sleep(COMMIT_SECONDS)
            batch += [self.requests.get_nowait() for _ in range(self.requests.qsize())]
            for call, method, payload in batch:
                await self._handle(call, method, payload)

    async def _handle(self, call, method: str, payload: bytes) -> None:
        if method == CANCEL:
            self._watches.pop(call, None)
            return
        request = message(RPCS[method][1]).FromString(payload)
        try:
            if method == "Watch":
                self._watch(call, request)
            else:
                self._respond(call, method, **await self._answer(method, request))
        except StoreError as error:
            self._send(call, *_ERRORS.get(type(error), ("INVALID_ARGUMENT", error.message)))

    def _send(self, call, status: str, payload: bytes | str) -> None:
        transport, number = call
        if transport.is_closing():
            self._watches.pop(call, None)
        else:
            transport.write(dump([(number, status, payload)]))

    def _respond(self, call, method: str, **fields) -> None:
        header = {"cluster_id": self._store.cluster_id, "member_id": 1, "revision": self._store.revision}
        self._send(call, "OK", message(RPCS[method][2])(header=header, **fields).SerializeToString())

    async def _answer(self, method: str, request) -> dict:
        store = self._store
        match method:
            case "Range":
                return await self._range(request)
            case "Txn":
                return await self._txn(request)
            case "Put":
                await store.put(_read_key(request), request.value, lease=request.lease)
            case "DeleteRange":
                delete = Delete(_read_key(request), prefix=bool(request.range_end))
                return {"deleted": (await store.txn((), [delete])).deleted}
            case "LeaseGrant":
                return {"id": (await store.grant(request.ttl)).id, "ttl": request.ttl}
            case "LeaseRevoke":
                await store.revoke(request.id)
            case "LeaseKeepAlive":
                return {"ttl": int(await store.keep_alive(request.id)) if request.id in store._leases else 0}
            case "LeaseTimeToLive":
                if request.id not in store._leases:
                    return {"ttl": -1}
                granted = store._leases[request.id].ttl
                return {"ttl": int(await store.time_to_live(request.id)), "granted_ttl": int(granted)}
            case "Compact":
                await store.compact(request.revision)
            case "Status":
                size = sum(len(kv.value) for kv in store.under(""))
                return {"version": VERSION, "leader": 1, "db_size": size, "db_size_in_use": size}
            case "MemberList":
                return {"members": [{"id": 1, "name": "infctl"}]}
            case "Alarm" | "Defragment" | "UserList":
                pass
            case _:
                raise StoreError(f"the simulated etcd has no {method}")
        return {}

    async def _range(self, request) -> dict:
        start = request.key.decode()
        end = request.range_end.decode() or f"{start}\0"
        if request.range_end or request.revision:
            prefix = end[:-1] if start.startswith(end[:-1]) else ""
            listing = await self._store.range(prefix, revision=request.revision)
            kvs = [kv for kv in listing.kvs if start <= kv.key and (kv.key < end or end == "\0")]
        else:
            kvs = [kv] if (kv := await self._store.get(start)) else []
        page = [] if request.count_only else kvs[: request.limit or None]
        encoded = [_encode(kv, keys_only=request.keys_only) for kv in page]
        return {"kvs": encoded, "more": len(page) < len(kvs), "count": len(kvs)}

    async def _txn(self, request) -> dict:
        compares = [_read_compare(compare) for compare in request.compare]
        result = await self._store.txn(compares, [*map(_read_op, request.success)], [*map(_read_op, request.failure)])
        responses = [{"range": {"kvs": [_encode(kv) for kv in kvs]}} for kvs in result.gets]
        return {"succeeded": result.succeeded, "responses": [*responses, {"delete": {"deleted": result.deleted}}]}

    def _watch(self, call, request) -> None:
        if not request.HasField("create"):
            self._respond(call, "Watch", watch_id=-1)
            return
        self._respond(call, "Watch", created=True)
        start = request.create.start_revision or self._store.revision + 1
        if start <= self._store.compact_revision:
            self._respond(call, "Watch", canceled=True, compact_revision=self._store.compact_revision)
            return
        prefix = self._watches[call] = _read_key(request.create)
        self._send_events({call: prefix}, start)

    def wake(self) -> None:
        """The store has changed."""
        self._send_events(dict(self._watches), self._sent_revision + 1)
        self._sent_revision = self._store.revision

    def _send_events(self, watches: dict, start: int) -> None:
        history = self._store.history
        changes = history[bisect.bisect_left(history, start, key=lambda event: event.mod_revision) :]
        for call, prefix in watches.items():
            if events := [event for event in changes if event.key.startswith(prefix)]:
                self._respond(call, "Watch", events=[{"type": int(e.is_delete), "kv": _encode(e)} for e in events])


class Connection(Messages):
    def __init__(self, server: Server) -> None:
        super().__init__(self._enqueue, asyncio.get_running_loop().create_future())
        self._server = server

    def connection_made(self, transport) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        if data.startswith(b"GET /"):
            status = b"200 OK" if data.startswith(b"GET /health") else b"404 Not Found"
            self._transport.write(b"HTTP/1.0 %b\r\n\r\n" % status)
            self._transport.close()
        else:
            super().data_received(data)

    def _enqueue(self, frames: list[tuple]) -> None:
        for number, method, payload in frames:
            self._server.requests.put_nowait(((self._transport, number), method, payload))


async def _serve(store: MemoryStore, url: str) -> None:
    loop = asyncio.get_running_loop()
    server = Server(store)
    scheme, _, address = url.partition("://")
    if scheme == "unix":
        await loop.create_unix_server(lambda: Connection(server), Path(kernel.current.process.globals["cwd"], address))
    else:
        await loop.create_server(lambda: Connection(server), *address.split(":"))
    await server.run()


def main() -> None:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--version", action="version", version=f"etcd Version: {VERSION}")
    for flag in ("--data-dir", "--listen-client-urls", "--initial-cluster"):
        parser.add_argument(flag, default="")
    options, _ = parser.parse_known_args()
    if "," in options.initial_cluster:
        parser.error("the simulated etcd has one member")
    if not Path(options.data_dir).exists():
        Path(options.data_dir).mkdir()
        databases[options.data_dir] = MemoryStore()
    asyncio.run(_serve(databases[options.data_dir], options.listen_client_urls))
