"""A client comes back to a gateway that does not have its stream: the owner shows it, or this gateway goes on with it.

Kept true (R3, R5): a request changes hands by one transaction over the records of all its answers; what its next owner
needs is written again under their new terms before, or with it. Who loses that race shows the winner's streams. Nothing
is taken on the store's silence, nor from an owner that answers. Which is which: `domain.takeover`, and docs/adr/0006.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from weakref import WeakValueDictionary

import aiohttp
import msgspec
import structlog
from aiohttp import web

from infctl.config.host_address import within_reach
from infctl.domain.errors import StoreError
from infctl.domain.ids import is_stream_id, request_of
from infctl.domain.request_events import ErrorType
from infctl.domain.takeover import Heard, Verdict, judge
from infctl.ports.store import Compare, Put, Store
from infctl.store.codec import BadRecord, decode
from infctl.store.keys import Keys
from infctl.store.records import GatewayRecord, StreamRecord
from infctl.store.stamp import now_text
from infctl.store.stream_records import PromptRecord
from infctl.store.young import read_patiently
from infctl_daemon.gateway.catalogue import TAKEOVERS
from infctl_daemon.gateway.core import Core
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.kept import Kept, KeptAnswer, read_kept, wanted
from infctl_daemon.gateway.peers import Peers
from infctl_daemon.gateway.principal import ANYONE, Principal
from infctl_daemon.gateway.respond import View, come_back
from infctl_daemon.gateway.revive import Revived, revive
from infctl_daemon.gateway.script import Unreadable
from infctl_daemon.gateway.together import Together, batches

SLACK = 5.0  # beyond an owner's lease: how long a client waits here for a decision
ASK_AGAIN = 0.2
RELAYS = 4
log = structlog.get_logger()


class Takeover:
    """`live` and `fading`: the leases of running streams' records and of what is kept of them. `taken` hears of
    each.
    """

    def __init__(
        self,
        core: Core,
        store: Store,
        keys: Keys,
        peers: Peers,
        live: Callable[[], int],
        fading: Callable[[], int],
        taken: Callable[[str], None],
    ) -> None:
        self._taken = taken
        self._core = core
        self._store = store
        self._reads, self._writes = Together(store), Together(store)
        self._keys = keys
        self._peers = peers
        self._live = live
        self._fading = fading
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def come_back(
        self, request: web.Request, named: str, who: Principal, keep_alive: float, view: View
    ) -> web.StreamResponse:
        """Show a request, whoever has it; one of its answers may stand for it. Raises ClientError."""
        named = request_of(named) or named
        if self._core.leaving:
            raise ClientError(ErrorType.UNAVAILABLE, "this gateway stops: come back at another one", code="moved")
        for _ in range(RELAYS):
            turn = self._turns.setdefault(named, asyncio.Lock())
            async with turn:
                owner = None if self._core.calls.find(named) else await self._settle(named, who)
            if owner is None:
                return await come_back(request, self._core, named, who, keep_alive, view)
            try:
                return await self._peers.relay(request, owner, named, who, view)
            except aiohttp.ClientError as error:
                log.debug("relay.failed", request_id=named, why=str(error))
            except ClientError as error:
                if error.code != "not_found":
                    raise
                log.debug("relay.let_go", request_id=named)  # after it said that it has the stream: others may go on
        raise ClientError(ErrorType.UNAVAILABLE, "the stream changes hands too quickly to be followed")

    async def _settle(self, named: str, who: Principal) -> str | None:
        """Where the stream's owner shows it; None once it is ours. Raises ClientError."""
        until = self._core.now() + self._core.limits.lease_ttl + SLACK
        let_go = 0
        while True:
            kept = await read_patiently(named, lambda: self._read(named))
            if kept is None or not who.may_touch(kept.lead.principal or ANYONE.name):
                raise _unknown()
            lead = kept.lead
            ours = (lead.owner, lead.incarnation) == (self._core.name, self._core.incarnation)
            heard = Heard.WITHOUT if ours else await self._hear(lead)
            over = kept.ended and heard is not Heard.OWNER
            if kept.script is None and (ours or over):
                raise _unknown()
            if ours:
                self._adopt(kept)
                return None
            if heard is Heard.WITHOUT and let_go != kept.revision:
                let_go = kept.revision  # it spoke after its last word was in the store: read that
                continue
            verdict = judge(heard, leased=heard is Heard.SILENCE and await self._leased(lead))
            if verdict is Verdict.RELAY:
                return lead.owner_peer
            if verdict is Verdict.TAKE:
                if kept.whole:
                    self._adopt(kept)
                    return None
                if await self._take(kept, heard):
                    return None
            elif self._core.now() > until:
                raise ClientError(ErrorType.UNAVAILABLE, "the stream's gateway does not answer, and it is not gone")
            else:
                await asyncio.sleep(ASK_AGAIN)  # it may wake up, and cannot tell us then

    async def _read(self, named: str) -> Kept | None:
        """Raises ClientError where the store does not answer."""
        if not is_stream_id(named):
            return None
        try:
            return read_kept(self._keys, (await self._reads.txn([], wanted(self._keys, named))).gets)
        except StoreError as error:
            raise _away(error) from None
        except (BadRecord, ValueError) as error:
            log.warning("store.bad_record", key=self._keys.stream(named), why=str(error))
            return None

    async def _hear(self, record: StreamRecord) -> Heard:
        """What the owner says. Nobody hears it on another host's loopback: whoever is at ours is not the owner."""
        if not within_reach(record.owner_peer, record.owner_loopback, self._core.loopback):
            return Heard.SILENCE
        return await self._peers.hear(record.owner_peer, record.incarnation, record.stream)

    async def _leased(self, record: StreamRecord) -> bool:
        """Whether the owner's key is in the store, and not that of a later process with its name.

        Raises ClientError where the store does not answer: then nothing is taken.
        """
        try:
            found = await self._store.get(self._keys.gateway(record.owner))
        except StoreError as error:
            raise _away(error) from None
        if found is None:
            return False
        try:
            return decode(GatewayRecord, found.value).peer == record.owner_peer
        except BadRecord as error:
            log.warning("store.bad_record", key=found.key, why=error.message)
            return True

    async def _take(self, kept: Kept, heard: Heard) -> bool:
        """Make the request ours and go on with it, if nobody was faster. Raises ClientError."""
        keys = self._keys
        if not (live := self._live()) or not (fading := self._fading()):
            raise ClientError(ErrorType.UNAVAILABLE, "this gateway has no lease yet")
        ours = [self._ours(one) for one in kept.answers]
        revived = self._revive(ours, kept)  # what could not be gone on with here is left to others
        assert kept.script is not None
        records = [Put(kept.script.key, kept.script.value, fading)]
        for one, record in zip(kept.answers, ours, strict=True):
            records.append(Put(keys.stream(record.stream), one.stored.encode(record), fading if one.whole else live))
        unchanged = [Compare.unchanged(keys.stream(one.record.stream), one.stored.mod_revision) for one in kept.answers]
        # nobody believes a term that no record has: only the last transaction counts
        *before, last = batches([put for one in kept.answers for put in one.segments(keys, fading)], records)
        try:
            for some in before:
                if not (await self._writes.txn(unchanged[:1], some)).succeeded:
                    return False
            done = await self._writes.txn(unchanged, last)
        except StoreError as error:
            raise _away(error) from None
        lead = kept.lead
        log.info("stream.taken", stream=revived.call.id, owner=lead.owner, heard=heard.value, won=done.succeeded)
        self._core.chronicle.book.count(TAKEOVERS, "won" if done.succeeded else "lost")
        if done.succeeded:
            self._begin(revived, [done.revision] * len(ours))
        return done.succeeded

    def _ours(self, one: KeptAnswer) -> StreamRecord:
        """Its record under the next term. One that has ended stays so."""
        core, record, count = self._core, one.record, len(one.tokens)
        taken = msgspec.structs.replace(
            record, owner=core.name, owner_url=core.url, owner_peer=core.peer, owner_loopback=core.loopback,
            incarnation=core.incarnation, term=record.term + 1, chain=[*record.chain, (record.term + 1, count)],
            updated_at=now_text(),
        )  # fmt: skip
        return taken if one.whole else msgspec.structs.replace(taken, attempt=0, state="MIGRATING", committed=count)

    def _revive(self, records: list[StreamRecord], kept: Kept) -> Revived:
        """Raises ClientError where this gateway could not go on with it."""
        if kept.script is None:
            message = "the gateway that had this request is gone, and only it could go on with it"
            raise ClientError(ErrorType.NOT_RECOVERABLE, message)
        try:
            return revive(self._core, records, decode(PromptRecord, kept.script.value), kept.answers)
        except (BadRecord, Unreadable) as error:
            log.warning("store.bad_record", key=kept.script.key, why=str(error))
            raise ClientError(ErrorType.NOT_RECOVERABLE, "what was kept of this request cannot be read") from None

    def _adopt(self, kept: Kept) -> None:
        """It is ours by the store's word, or has ended and is only shown. Raises ClientError."""
        revived = self._revive([one.record for one in kept.answers], kept)
        self._begin(revived, [one.stored.mod_revision for one in kept.answers])

    def _begin(self, revived: Revived, revisions: list[int]) -> None:
        """From here on it is a request like any other. `revisions` are those of its records."""
        for stream, revision in zip(revived.call.streams, revisions, strict=True):
            stream.fence.revision = revision
        revived.begin()
        for stream in revived.call.streams:
            self._taken(stream.id)


def _away(error: StoreError) -> ClientError:
    return ClientError(ErrorType.UNAVAILABLE, f"the store does not answer: {error.message}")


def _unknown() -> ClientError:
    return ClientError(ErrorType.INVALID_REQUEST, "no such stream", code="not_found", status=404)
