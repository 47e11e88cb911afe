"""The routing table: endpoints, keys, generations, faults and pools as last told by the store, minus what failed here.

An endpoint is routable when its launch is the one that the highest generation seen of its group registers, no fault
notice names it, its daemon does not call it over, its key is known, its tokenizer is loaded and checked, and it is not
quarantined here. One that leaves without a notice lost its lease and nothing else: it stays for as long as it proves
that it lives, until its owner registers it again (R7, `vigil`). A generation never falls.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Sequence, Set
from dataclasses import replace
from typing import TypeVarTuple

import structlog
from tokenizers import Tokenizer

from infctl.domain.company import Company
from infctl.domain.model import Endpoint, EndpointState, Role
from infctl.domain.revisions import Revisions
from infctl.domain.roster import Roster
from infctl.store.records import EndpointRecord, FaultNotice, Generation, PoolSpec, Secret
from infctl_daemon.gateway.crowd import Crowd
from infctl_daemon.gateway.vigil import FOREVER, Doubts
from infctl_daemon.gateway.vocabulary import Vocabularies
from infctl_daemon.runtime.log import about

log = structlog.get_logger()
News = TypeVarTuple("News")
FAULTS_KEPT = 4096
LAUNCHES_KEPT = 1024
UNREGISTERED_GRACE = 20.0


def tell(hears: Callable[[*News], None], *news: *News) -> None:
    """What goes wrong with whoever hears of a change is logged: the table must go on, or the gateway ends."""
    try:
        hears(*news)
    except Exception:
        log.exception("table.news_failed")


class Table:
    """`on_fault(notice)` runs as soon as a notice is seen; `changed` is set whenever the store's word is new."""

    def __init__(self, vocabularies: Vocabularies, grace: float = UNREGISTERED_GRACE) -> None:
        """`grace`: how long (seconds) a launch without an endpoint in a store that answers is waited for."""
        self._vocabularies = vocabularies
        self._grace = grace
        self._records: dict[str, EndpointRecord] = {}
        self._views: dict[str, Endpoint] = {}
        self._launches: dict[str, EndpointRecord] = {}
        self._secrets: dict[str, Secret] = {}
        self._generations: dict[str, Generation] = {}
        self._faults: dict[str, FaultNotice] = {}
        self._pools: dict[str, PoolSpec] = {}
        self._quarantine: dict[str, str] = {}
        self._silent: set[str] = set()
        self._over: set[str] = set()
        self.knows_engines = False  # by certificates: without that one with TLS gets no requests
        self.doubts = Doubts()
        self.load: dict[str, int] = {}  # ours
        self.crowd = Crowd()  # with that of other gateways
        self.silent: dict[str, int] = defaultdict(int)  # those of them that got no token yet, and strangers
        self._strangers: dict[str, int] = {}
        self.dispatched: dict[str, tuple[int, float]] = {}
        self.changed = asyncio.Event()
        self.on_fault: Callable[[FaultNotice], None] = lambda notice: None
        # endpoint, key and generation come by watches of their own, in any order: each may be what was missing
        self.on_room: Callable[[], None] = lambda: None
        self.resting: Callable[[], Set[str]] = frozenset
        self._roster: tuple[object, Roster] | None = None  # and what of it changes with time alone
        self.revisions = Revisions()
        self.longest_context = 0  # ever seen: limits on bodies must not shrink while a group restarts
        self._models: list[str] | None = None

    # what routing sees
    def roster(self) -> Roster:
        """Every endpoint that may get work now; the same object while that stays as it is."""
        resting, limits = self.resting(), self.crowd.limits
        moment = resting, self.doubts.barred(), self._vocabularies.count, limits
        if self._roster is None or self._roster[0] != moment:
            roster = Roster([self._now(record, resting) for record in self._records.values() if self._routable(record)])
            self._roster = (*moment[:3], dict(limits)), roster
        return self._roster[1]

    def endpoints(self) -> Sequence[Endpoint]:
        return self.roster().endpoints

    def _now(self, record: EndpointRecord, resting: Set[str]) -> Endpoint:
        """What has failed too often lately, or is only held, is the last resort."""
        view, launch = self._views[record.group], record.launch
        if (revision := self.revisions.resolve(record.revision, record.tokenizer)) != view.revision:
            view = replace(view, revision=revision)
        if (limit := self.crowd.limits.get(launch)) is not None:
            view = replace(view, max_running=limit, max_queued=0, gateways=1)
        if view.state is EndpointState.READY and (launch in self._quarantine or launch in resting):
            view = replace(view, state=EndpointState.SUSPECT)
        return view

    def _changed(self) -> None:
        """Something that the roster was made of, or the list of models."""
        self._roster = self._models = None

    def _routable(self, record: EndpointRecord) -> bool:
        launch = record.launch
        registered = self._generations.get(record.group)
        return (
            # between a raised generation and its endpoint the launch is the registered one all the same, unless fenced
            (
                registered is None
                or record.generation >= registered.generation
                or (launch == registered.launch and not registered.fenced)
            )
            and launch not in self._faults
            and launch not in self._over
            and self.doubts.allows(launch)
            and (launch not in self._quarantine or launch in self._silent)
            and (secret := self._secrets.get(record.group)) is not None
            and secret.launch == launch
            and self._vocabularies.get(record.tokenizer_digest) is not None
        )

    def models(self) -> list[str]:
        """Every model of a pool, whether a group is ready for it or not."""
        if self._models is None:
            self._models = sorted({p.model for p in self._pools.values()} | {r.model for r in self._records.values()})
        return list(self._models)

    def serves(self, model: str) -> bool:
        return any(p.model == model for p in self._pools.values()) or any(
            r.model == model for r in self._records.values()
        )

    def has_adapter(self, model: str, adapter: str) -> bool:
        """Whether some group of the model was started with it; what nobody has is left to an engine to refuse."""
        return bool(adapter) and any(v.model == model and adapter in v.adapters for v in self._views.values())

    def recovery_tokens(self, model: str) -> int:
        """What its pool allows to be prefilled again at once; 0: what the largest group holds."""
        return max((p.recovery_tokens for p in self._pools.values() if p.model == model), default=0)

    def record(self, launch: str) -> EndpointRecord | None:
        return self._launches.get(launch)

    def of_group(self, group: str) -> EndpointRecord | None:
        """What the store last said of the group, routable or not."""
        return self._records.get(group)

    def records(self) -> list[EndpointRecord]:
        """What the store last said of every group that it has an endpoint of."""
        return list(self._records.values())

    def hosts(self) -> dict[str, str]:
        """The host of each group that the store has an endpoint of."""
        return {record.group: record.node for record in self._records.values()}

    def api_key(self, launch: str) -> str:
        record = self._launches.get(launch)
        secret = self._secrets.get(record.group) if record else None
        return secret.api_key if secret is not None and secret.launch == launch else ""

    def address(self, launch: str) -> tuple[str, str] | None:
        """Url and key."""
        record = self._launches.get(launch)
        return (record.url, self.api_key(launch)) if record else None

    def tokenizer(self, digest: str) -> Tokenizer | None:
        return self._vocabularies.get(digest)

    def faulted(self, launch: str) -> FaultNotice | None:
        return self._faults.get(launch)

    def carries(self, launch: str, count: int) -> None:
        """So many requests of ours are on the launch now."""
        if count:
            self.load[launch] = count
        else:
            self.load.pop(launch, None)
            if launch not in self._strangers:
                self.silent.pop(launch, None)
        self.crowd.ours(launch, count)

    def strangers(self, launch: str, more: int) -> None:
        """So many more (or fewer) places in the launch's queue are taken by requests that we do not know."""
        self.silent[launch] += more
        if left := self._strangers.pop(launch, 0) + more:
            self._strangers[launch] = left
        elif launch not in self.load:
            del self.silent[launch]

    def looked(self, launch: str, *, cramped: bool) -> None:
        """Whether the launch has no memory for what waits there: then new requests wait here, not there."""
        record, before = self._launches.get(launch), self.crowd.limits.get(launch)
        if record is None or not (cramped or before):
            return
        self.crowd.looked(launch, self._views[record.group].capacity, cramped=cramped)
        if cramped and before is None:
            log.info("worker.cramped", **about(record), requests=self.load.get(launch, 0))
        if not cramped:
            tell(self.on_room)

    def heard(self, company: Company) -> None:
        """What the other gateways carry, and how many share each engine's queue."""
        if company.gateways != self.crowd.company.gateways:
            shared = max(1, company.gateways)
            self._views = {group: replace(view, gateways=shared) for group, view in self._views.items()}
            self._changed()
        self.crowd.heard(company, {view.launch: view.capacity for view in self._views.values()})

    def note_dispatch(self, launch: str, count: int, at_ms: float) -> None:
        """`count` attempts were sent to the launch by now, the last at `at_ms`; the oldest launches are forgotten."""
        self.dispatched[launch] = (count, at_ms)
        if len(self.dispatched) > LAUNCHES_KEPT:
            self.dispatched.pop(next(iter(self.dispatched)))

    # what this gateway saw itself
    def quarantine(self, launch: str, why: str, *, silent: bool = False) -> bool:
        """Keep new work away from a launch until it proves itself; False when it already was kept away.

        `silent`: it is stalled and may only be slow, so it stays the last resort of its pool.
        """
        if launch in self._quarantine:
            return False
        self._quarantine[launch] = why
        self._changed()
        if silent:
            self._silent.add(launch)
        return True

    def release(self, launch: str, why: str = "") -> None:
        """`why`: only where that is what it is kept away for."""
        if why and self._quarantine.get(launch) != why:
            return
        self._silent.discard(launch)
        if self._quarantine.pop(launch, None) is not None:
            self._changed()
            tell(self.on_room)

    def over(self, launch: str) -> bool:
        """Its own daemon says that it was ended, and the store will when it is heard; False when that was known."""
        if launch in self._over or launch not in self._launches:
            return False
        self._over.add(launch)
        self._changed()
        return True

    def unproven(self) -> list[str]:
        """Launches that get work on the store's last word alone."""
        return [launch for launch in self._launches if launch not in self._over and launch not in self.doubts]

    def quarantined(self) -> dict[str, str]:
        return dict(self._quarantine)

    # what is told
    def put_endpoint(self, record: EndpointRecord, *, proven: bool = True, until: float = FOREVER) -> None:
        """The store says so; with `until` (monotonic seconds) an old snapshot does, and a probe must confirm it."""
        before = self._records.get(record.group)
        if before is not None and before.launch != record.launch:
            self._forget_launch(before.launch)
        self._records[record.group] = self._launches[record.launch] = record
        self._views[record.group] = self._view(record)
        self.longest_context = max(self.longest_context, record.context_length)
        self.revisions.learn(record.revision, record.legacy_revision, record.tokenizer)
        if until == FOREVER:
            self.doubts.settle(record.launch)
            self._over.discard(record.launch)
        else:
            self.doubts.add(record.launch, self._grace, proven=proven, until=until)
        self._changed()
        self.changed.set()

    def _view(self, record: EndpointRecord) -> Endpoint:
        view = _endpoint(record, max(1, self.crowd.company.gateways))
        if record.url.startswith("http://") or (self.knows_engines and record.url.startswith("https://")):
            return view
        if record.url.startswith("https://"):
            hint = "name the CA of its certificate: engineCa in gateway.yaml"
            log.error("endpoint.not_known", **about(record), url=record.url, why="it speaks TLS", hint=hint)
        return replace(view, state=EndpointState.UNFIT)

    def put_secret(self, group: str, secret: Secret) -> None:
        self._secrets[group] = secret
        self._changed()
        self.changed.set()
        tell(self.on_room)

    def put_pool(self, pool: str, spec: PoolSpec) -> None:
        self._pools[pool] = spec
        self._changed()
        self.changed.set()

    def put_generation(self, group: str, generation: Generation) -> None:
        known = self._generations.get(group)
        if known is None or generation.generation > known.generation:
            self._generations[group] = generation
            self._changed()
            self._drop_if_over(group)
            self.changed.set()
            tell(self.on_room)

    def put_fault(self, notice: FaultNotice) -> None:
        if notice.launch in self._faults:
            return
        self._faults[notice.launch] = notice
        self._changed()
        if len(self._faults) > FAULTS_KEPT:
            self._faults.pop(next(iter(self._faults)))
        tell(self.on_fault, notice)
        self._drop_if_over(notice.group)
        self.changed.set()

    def gone_endpoint(self, group: str) -> None:
        """The key is gone: with its lease, or because the launch is over."""
        if (record := self._records.get(group)) is None:
            return
        if self._may_live(record):
            self.doubts.add(record.launch, self._grace, proven=True)
        else:
            self._drop(group)
        self.changed.set()

    def gone_secret(self, group: str) -> None:
        """It goes with the endpoint's lease, and is needed for as long as the endpoint is."""
        record = self._records.get(group)
        if record is None or not self._may_live(record):
            self._secrets.pop(group, None)
            self._changed()
            self.changed.set()

    def gone_pool(self, pool: str) -> None:
        self._pools.pop(pool, None)
        self._changed()
        self.changed.set()

    def forget(self, launch: str) -> None:
        """Nobody vouches for the launch any more."""
        if (record := self._launches.get(launch)) is not None:
            self._drop(record.group)
        self.doubts.settle(launch)

    def _may_live(self, record: EndpointRecord) -> bool:
        """Nothing that the store said means the end of this launch."""
        registered = self._generations.get(record.group)
        return registered is not None and registered.launch == record.launch and record.launch not in self._faults

    def _drop_if_over(self, group: str) -> None:
        """What no key in the store stands for goes as soon as the store says something against it."""
        record = self._records.get(group)
        if record is not None and record.launch in self.doubts and not self._may_live(record):
            self._drop(group)

    def _drop(self, group: str) -> None:
        record = self._records.pop(group)
        self._views.pop(group)
        if (secret := self._secrets.get(group)) is not None and secret.launch == record.launch:
            del self._secrets[group]
        self._forget_launch(record.launch)

    def _forget_launch(self, launch: str) -> None:
        self._launches.pop(launch, None)
        self._quarantine.pop(launch, None)
        self._silent.discard(launch)
        self._over.discard(launch)
        self.doubts.settle(launch)
        self._changed()


def _endpoint(record: EndpointRecord, gateways: int) -> Endpoint:
    known = record.role in tuple(Role)
    return Endpoint(
        group=record.group,
        pool=record.pool,
        generation=record.generation,
        launch=record.launch,
        url=record.url,
        model=record.model,
        revision=record.revision,
        tokenizer_digest=record.tokenizer_digest,
        context_length=record.context_length,
        vocab_size=record.vocab_size,
        max_running=record.max_running,
        max_queued=record.max_queued,
        state=_state(record.state) if known else EndpointState.UNFIT,
        deterministic=record.deterministic,
        node=record.node,
        adapters=frozenset(record.adapters),
        engine_version=record.engine_version,
        gateways=gateways,
        role=Role(record.role) if known else Role.UNIFIED,
    )


def _state(word: str) -> EndpointState:
    """A state that this version does not know is one that gets no new work."""
    try:
        return EndpointState(word)
    except ValueError:
        return EndpointState.UNFIT
