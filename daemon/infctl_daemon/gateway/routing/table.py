"""The routing table: endpoints, keys, generations, faults and pools from etcd, plus the health of each launch.

An endpoint is routable if its launch belongs to the group's highest known generation, has a known key and a verified
tokenizer, and its health record allows it. An endpoint that disappears without a notice has only lost its lease, and
stays while it answers probes (R7, `lease_grace`). Generations never decrease.
"""

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace

import structlog
from tokenizers import Tokenizer

from infctl.domain.engine.embedding import group_role, task_of
from infctl.domain.model import Endpoint, EndpointState, Role
from infctl.domain.routing.candidates import Candidates
from infctl.domain.routing.health.circuit_breaker import CircuitBreaker
from infctl.domain.routing.pairs import PairState
from infctl.domain.routing.policies import LEAST_LOADED
from infctl.domain.routing.queues.peer_load import PeerLoad
from infctl.domain.routing.queues.slots import MeanStream
from infctl.domain.routing.spares import Spares, with_standby
from infctl.domain.routing.trial import TrafficShare
from infctl.store.records.cluster import EndpointRecord, FaultNotice, Generation, PoolSpec, Secret
from infctl_daemon.gateway.routing.launch_health import HEALTHY, LaunchHealth
from infctl_daemon.gateway.routing.lease_grace import FOREVER, UnverifiedLaunches
from infctl_daemon.gateway.routing.load import ClusterLoad
from infctl_daemon.gateway.routing.prefix_index import PrefixIndex
from infctl_daemon.gateway.routing.served_names import PoolHistory, ServedNames, find_names
from infctl_daemon.gateway.routing.speeds import DecodeSpeeds
from infctl_daemon.gateway.tokenizer.cache import TokenizerCache
from infctl_daemon.runtime.log import record_fields

log = structlog.get_logger()
MAX_FAULTS = 4096  # only bounds memory: four faults on each of 1,000 nodes
MAX_LAUNCHES = 1024  # bounds memory as launches come and go; the oldest is forgotten
UNREGISTERED_GRACE = 20.0  # two default lease TTLs


def notify[*Args](callback: Callable[[*Args], None], *args: *Args) -> None:
    """Run a callback and log its exception, which must not stop the table's updates."""
    try:
        callback(*args)
    except Exception:
        log.exception("table.news_failed")


class RoutingTable:
    """`on_fault` runs as soon as a notice is seen; `changed` is set on every update from etcd."""

    def __init__(
        self, tokenizers: TokenizerCache, grace: float = UNREGISTERED_GRACE, *, has_engine_ca: bool = False
    ) -> None:
        """`grace`: seconds to wait, while etcd is available, for a lost endpoint to be registered again."""
        self._tokenizers = tokenizers
        self._grace = grace
        self._records: dict[str, EndpointRecord] = {}
        self._views: dict[str, Endpoint] = {}
        self.known_routes: set[str] = set()  # also of past launches, so that a request can wait for the next
        self._launches: dict[str, EndpointRecord] = {}
        self._groups: set[str] = set()  # that have a spec
        self._secrets: dict[str, Secret] = {}
        self._generations: dict[str, Generation] = {}
        self.now: Callable[[], float] = time.monotonic
        self._health: dict[str, LaunchHealth] = {}  # only a record with a fault notice outlives its endpoint
        self._pools: dict[str, PoolSpec] = {}
        self._histories: dict[str, PoolHistory] = {}
        self._spares: dict[str, dict[str, Spares]] = {}  # by pool and role
        self.trials: dict[str, TrafficShare] = {}  # by pool, while the controller judges a new template
        self.has_engine_ca = has_engine_ca  # TLS engines get no requests without one
        self.unverified = UnverifiedLaunches(on_proof=self._set_proof)
        self.load: dict[str, int] = {}  # our own requests, and the slots that we hold for moving streams
        self.cluster_load = ClusterLoad()  # including other gateways
        self.silent: dict[str, int] = defaultdict(int)  # queued on the engine, ours and foreign
        self._foreign: dict[str, int] = {}
        self.dispatched: dict[str, tuple[int, float]] = {}
        self.changed = asyncio.Event()
        self.trial_started = asyncio.Event()
        self.on_fault: Callable[[FaultNotice], None] = lambda notice: None
        # endpoint, key and generation arrive by separate watches in any order; any may make a launch routable
        self.on_capacity: Callable[[], None] = lambda: None
        self._candidates: tuple[object, Candidates] | None = None  # with its time-dependent inputs
        self._next_expiry = math.inf  # of a verdict that the candidates reflect
        self.prefixes = PrefixIndex()
        self.speeds = DecodeSpeeds()
        self.mean_streams: dict[str, MeanStream] = defaultdict(MeanStream)  # by model
        self.least_loaded_pools: set[str] = set()
        self.longest_context = 0  # ever seen, so that body limits do not shrink while a group restarts
        self._names: ServedNames | None = None

    # queries
    def candidates(self) -> Candidates:
        """Return the endpoints that may get work. The object is the same until they change."""
        now = self.now()
        limits = self.cluster_load.limits
        inputs = self._tokenizers.count, limits
        if self._candidates is None or self._candidates[0] != inputs or now >= self._next_expiry:
            views = [
                self._current_view(record, now) for record in self._records.values() if self._is_routable(record, now)
            ]
            self._candidates = (self._tokenizers.count, dict(limits)), Candidates(with_standby(views, self._spares))
            self._next_expiry = min((health.next_expiry(now) for health in self.health().values()), default=math.inf)
        return self._candidates[1]

    def endpoints(self) -> Sequence[Endpoint]:
        return self.candidates().endpoints

    def _current_view(self, record: EndpointRecord, now: float) -> Endpoint:
        view = self._views[record.group]
        launch = record.launch
        if (limit := self.cluster_load.limits.get(launch)) is not None:
            view = replace(view, max_running=limit, max_queued=0, gateways=1)
        return self.health_of(launch).apply_to(view, now)

    def _invalidate_caches(self) -> None:
        """Invalidate the cached candidates and models."""
        self._candidates = self._names = None

    def _is_routable(self, record: EndpointRecord, now: float) -> bool:
        launch = record.launch
        registered = self._generations.get(record.group)
        # a registered, unfenced launch stays valid until its endpoint catches up with a raised generation
        is_current = (
            registered is None
            or record.generation >= registered.generation
            or (launch == registered.launch and not registered.fenced)
        )
        secret = self._secrets.get(record.group)
        has_key = secret is not None and secret.launch == launch
        return (
            is_current
            and self.health_of(launch).is_available(now)
            and has_key
            and self._tokenizers.get(record.tokenizer_digest) is not None
        )

    def _served_names(self) -> ServedNames:
        if self._names is None:
            self._names = find_names(self._pools, self._histories, self._records.values())
        return self._names

    def models(self) -> list[str]:
        """Return the models of all pools, ready or not."""
        return sorted(self._served_names().pools)

    def aliases(self) -> dict[str, list[str]]:
        """Map each alias to its model, or during a rename to its models."""
        return self._served_names().aliases

    def pools_of(self, model: str) -> Sequence[PoolSpec]:
        return self._served_names().pools.get(model, ())

    def serves(self, model: str) -> bool:
        return model in self._served_names().pools or any(pool.model == model for pool in self._pools.values())

    def has_adapter(self, model: str, adapter: str) -> bool:
        """Return whether any group of the model was started with the adapter. Engines reject unknown ones."""
        return bool(adapter) and any(view.model == model and adapter in view.adapters for view in self._views.values())

    def recovery_tokens(self, model: str) -> int:
        """Return the pool's replay budget in tokens; 0 if it has none."""
        return max((pool.recovery_tokens for pool in self.pools_of(model)), default=0)

    def longest_launch_wait(self) -> float:
        return max((pool.launch_wait for pool in self._pools.values()), default=0.0)

    def max_cache_wait(self, pool: str) -> float:
        """Return for how long a step may wait for room in one of the pool's caches."""
        return self._pools[pool].cache_wait if pool in self._pools else 0.0

    def pool(self, name: str) -> PoolSpec | None:
        return self._pools.get(name)

    def is_on_trial(self, launch: str) -> bool:
        """Return whether a rollout judges the launch's template. It must keep its load: small batches hide slowness."""
        record = self._launches.get(launch)
        if record is None or record.pool not in self.trials:
            return False
        return self.trials[record.pool].template_hash == record.template_hash

    def pair_state(self, prefill: str, decode: str) -> PairState:
        return self.health_of(decode).pairs.get(prefill, PairState.UNCHECKED)

    def record(self, launch: str) -> EndpointRecord | None:
        return self._launches.get(launch)

    def of_group(self, group: str) -> EndpointRecord | None:
        """Return the group's last known endpoint, routable or not."""
        return self._records.get(group)

    def records(self) -> list[EndpointRecord]:
        """Return all known endpoints, routable or not."""
        return list(self._records.values())

    def hosts(self) -> dict[str, str]:
        """Return the host of each group that has an endpoint."""
        return {record.group: record.node for record in self._records.values()}

    def api_key(self, launch: str) -> str:
        secret = self._secret_of(launch)
        return secret.api_key if secret else ""

    def admin_key(self, launch: str) -> str:
        """Return the key for the engine's admin routes. Never send it with a client's path."""
        secret = self._secret_of(launch)
        return (secret.admin_key or secret.api_key) if secret else ""

    def _secret_of(self, launch: str) -> Secret | None:
        record = self._launches.get(launch)
        secret = self._secrets.get(record.group) if record else None
        return secret if secret is not None and secret.launch == launch else None

    def address(self, launch: str) -> tuple[str, str] | None:
        """Return the URL and API key."""
        record = self._launches.get(launch)
        return (record.url, self.api_key(launch)) if record else None

    def tokenizer(self, digest: str) -> Tokenizer | None:
        return self._tokenizers.get(digest)

    def fault_of(self, launch: str) -> FaultNotice | None:
        return self.health_of(launch).fault

    def faults(self) -> list[FaultNotice]:
        return [health.fault for health in self._health.values() if health.fault is not None]

    def health_of(self, launch: str) -> LaunchHealth:
        return self._health.get(launch, HEALTHY)

    def may_be_busy(self, launch: str) -> bool:
        """Return whether we or its daemon see the launch stall. One long prefill step looks like that too."""
        record = self._launches.get(launch)
        return self.health_of(launch).is_stalled or (record is not None and record.state == EndpointState.SUSPECT)

    def health(self) -> dict[str, LaunchHealth]:
        """Return the records of the launches that have an endpoint. A launch without a record is healthy."""
        return {launch: self._health[launch] for launch in self._launches if launch in self._health}

    def set_load(self, launch: str, count: int) -> None:
        """Set the number of our requests on the launch."""
        if count:
            self.load[launch] = count
        else:
            self.load.pop(launch, None)
            if launch not in self._foreign:
                self.silent.pop(launch, None)
        self.cluster_load.set_own_count(launch, count)

    def add_foreign(self, launch: str, change: int) -> None:
        """Adjust the number of slots in the launch's queue that are taken by slices or unknown requests."""
        self.silent[launch] += change
        if foreign := self._foreign.pop(launch, 0) + change:
            self._foreign[launch] = foreign
        elif launch not in self.load:
            del self.silent[launch]

    def observe_load(self, launch: str, *, kv_pressure: bool) -> None:
        """Record whether the launch is under KV pressure, in which case new requests wait in the gateway."""
        record = self._launches.get(launch)
        previous_limit = self.cluster_load.limits.get(launch)
        if record is None or not (kv_pressure or previous_limit):
            return
        self.cluster_load.observe_load(launch, self._views[record.group].capacity, kv_pressure=kv_pressure)
        if kv_pressure and previous_limit is None:
            log.info("worker.cramped", **record_fields(record), requests=self.load.get(launch, 0))
        if not kv_pressure:
            notify(self.on_capacity)

    def update_peers(self, peer_load: PeerLoad) -> None:
        """Apply the peers' load, and the number of gateways that share each engine's queue."""
        if peer_load.gateways != self.cluster_load.peer_load.gateways:
            gateways = max(1, peer_load.gateways)
            self._views = {group: replace(view, gateways=gateways) for group, view in self._views.items()}
            self._invalidate_caches()
        self.cluster_load.update_peers(peer_load, {view.launch: view.capacity for view in self._views.values()})

    def note_dispatch(self, launch: str, count: int, at_ms: float) -> None:
        """Record the launch's total attempts and the time of the last. The oldest launches are evicted."""
        self.dispatched[launch] = (count, at_ms)
        if len(self.dispatched) > MAX_LAUNCHES:
            self.dispatched.pop(next(iter(self.dispatched)))

    # local observations
    def _set_health(self, launch: str, health: LaunchHealth) -> bool:
        """Return whether that changed the record. A launch without an endpoint gets none: nothing would delete it."""
        before = self.health_of(launch)
        if launch not in self._launches or health == before:
            return False
        self._health[launch] = health
        now = self.now()
        view = self._views[self._launches[launch].group]
        # Counting a failure or renewing a proof is frequent, and seldom worth new candidates.
        looks_different = health.apply_to(view, now) != before.apply_to(view, now)
        if looks_different or health.is_available(now) != before.is_available(now):
            self._invalidate_caches()
        self._next_expiry = min(self._next_expiry, health.next_expiry(now))
        return True

    def _set_proof(self, launch: str, until: float) -> None:
        self._set_health(launch, replace(self.health_of(launch), proven_until=until))

    def set_breaker(self, launch: str, breaker: CircuitBreaker) -> None:
        health = self.health_of(launch)
        if breaker is not health.breaker:
            self._set_health(launch, replace(health, breaker=breaker))

    def quarantine(self, launch: str, why: str, *, silent: bool = False) -> bool:
        """Keep new work away from a launch until it is released; return False if it was already quarantined.

        `silent`: it is stalled and may only be slow, so it stays the last resort of its pool.
        """
        health = self.health_of(launch)
        return not health.quarantine and self._set_health(launch, replace(health, quarantine=why, is_stalled=silent))

    def release(self, launch: str, why: str = "") -> None:
        """End a quarantine; with `why`, only if that was its reason."""
        health = self.health_of(launch)
        if why and health.quarantine != why:
            return
        if self._set_health(launch, replace(health, quarantine="", is_stalled=False)):
            notify(self.on_capacity)

    def set_unreachable(self, launch: str, is_unreachable: bool) -> bool:
        """Return whether that is news."""
        is_news = self._set_health(launch, replace(self.health_of(launch), is_unreachable=is_unreachable))
        if is_news and not is_unreachable:
            notify(self.on_capacity)
        return is_news

    def over(self, launch: str) -> bool:
        """Record that the launch's daemon reports it ended; return False if that was known."""
        return self._set_health(launch, replace(self.health_of(launch), has_ended=True))

    def withdraw_capabilities(self, launch: str, why: str) -> None:
        """For a while, stop believing the capabilities that a launch lists, because it did not confirm a replay."""
        record = self._launches.get(launch)
        if record is None or self.now() < self.health_of(launch).withdrawn_until:
            return
        health = self.health_of(launch).withdraw_capabilities(self.now())
        self._set_health(launch, health)
        hint = f"if this repeats, check the engine plugin with infctl logs {record.group}"
        seconds = health.withdrawal_seconds
        log.error("worker.capabilities_withdrawn", **record_fields(record), seconds=seconds, why=why, hint=hint)

    def set_pair(self, prefill: str, decode: str, state: PairState) -> None:
        """Record what is known of the KV transfer between two launches."""
        if prefill in self._launches and decode in self._launches and state is not self.pair_state(prefill, decode):
            health = self.health_of(decode)
            self._set_health(decode, replace(health, pairs={**health.pairs, prefill: state}))
            if state is PairState.PASSED:
                notify(self.on_capacity)

    def unproven(self) -> list[str]:
        """Return the launches that are routed to only on etcd's last known state."""
        return [
            launch
            for launch in self._launches
            if not self.health_of(launch).has_ended and launch not in self.unverified
        ]

    def list_unregistered(self) -> set[str]:
        """Return the unverified launches that answer, of groups that still exist."""
        records = filter(None, (self._launches.get(launch) for launch, _ in self.unverified.items()))
        wanted = (record.launch for record in records if record.group in self._groups and record.pool in self._pools)
        return set(filter(self.unverified.allows, wanted))

    def quarantined(self) -> dict[str, str]:
        return {launch: health.quarantine for launch, health in self.health().items() if health.quarantine}

    # updates from etcd
    def put_endpoint(self, record: EndpointRecord, *, proven: bool = True, until: float = FOREVER) -> None:
        """Add an endpoint. With `until` (monotonic seconds) it comes from a snapshot, and needs a probe."""
        previous = self._records.get(record.group)
        if previous is not None and previous.launch != record.launch:
            self._forget_launch(previous.launch)
        self._records[record.group] = self._launches[record.launch] = record
        self.known_routes.update(record.routes)
        self._views[record.group] = self._make_view(record)
        caches = max(1, record.replicas * record.attention_ranks)
        self.prefixes.add(self._views[record.group], caches, record.cache_salt, record.kv_tokens, record.cache_tokens)
        self.longest_context = max(self.longest_context, record.context_length)
        if until == FOREVER:
            self.unverified.settle(record.launch)
            self._set_health(record.launch, replace(self.health_of(record.launch), has_ended=False))
        else:
            self.unverified.add(record.launch, self._grace, proven=proven, until=until)
        self._invalidate_caches()
        self.changed.set()

    def _make_view(self, record: EndpointRecord) -> Endpoint:
        view = _make_endpoint(record, max(1, self.cluster_load.peer_load.gateways))
        if record.url.startswith("http://") or (self.has_engine_ca and record.url.startswith("https://")):
            return view
        if record.url.startswith("https://"):
            hint = "set engineCa in gateway.yaml to the CA of its certificate"
            log.error("endpoint.not_known", **record_fields(record), url=record.url, why="it uses TLS", hint=hint)
        return replace(view, state=EndpointState.UNFIT)

    def put_secret(self, group: str, secret: Secret) -> None:
        self._secrets[group] = secret
        self._invalidate_caches()
        self.changed.set()
        notify(self.on_capacity)

    def put_pool(self, pool: str, spec: PoolSpec) -> None:
        self._pools[pool] = spec
        if spec.routing == LEAST_LOADED:
            self.least_loaded_pools.add(pool)
        else:
            self.least_loaded_pools.discard(pool)
        self._on_pools_changed()

    def put_history(self, pool: str, history: PoolHistory | None) -> None:
        if history == self._histories.get(pool):
            return
        if history is None:
            del self._histories[pool]
        else:
            self._histories[pool] = history
        self._on_pools_changed()

    def put_spares(self, pool: str, roles: dict[str, Spares]) -> None:
        """Set the warm spares of the pool's roles that have any."""
        if roles == self._spares.get(pool, {}):
            return
        if roles:
            self._spares[pool] = roles
        else:
            del self._spares[pool]
        self._invalidate_caches()
        self.changed.set()
        notify(self.on_capacity)

    def put_trial(self, pool: str, template_hash: str) -> None:
        """Set the pool's template that is on trial; "" for none."""
        if not template_hash:
            self.trials.pop(pool, None)
        elif pool not in self.trials or self.trials[pool].template_hash != template_hash:
            self.trials[pool] = TrafficShare(template_hash)
            self.trial_started.set()

    def _on_pools_changed(self) -> None:
        self._invalidate_caches()
        self.changed.set()

    def put_generation(self, group: str, generation: Generation) -> None:
        previous = self._generations.get(group)
        if previous is None or generation.generation > previous.generation:
            self._generations[group] = generation
            self._invalidate_caches()
            self._drop_if_ended(group)
            self.changed.set()
            notify(self.on_capacity)

    def put_fault(self, notice: FaultNotice) -> None:
        if self.fault_of(notice.launch) is not None:
            return
        self._health.pop(notice.launch, None)  # so that the oldest notice comes first
        self._health[notice.launch] = LaunchHealth(fault=notice)
        self._invalidate_caches()
        if len(self._health) > MAX_FAULTS + len(self._launches):
            del self._health[next(launch for launch in self._health if launch not in self._launches)]
        notify(self.on_fault, notice)
        self._drop_if_ended(notice.group)
        self.changed.set()

    def delete_endpoint(self, group: str) -> None:
        """Handle a deleted endpoint key: its lease expired, or the launch ended."""
        if (record := self._records.get(group)) is None:
            return
        if self._may_live(record):
            self.unverified.add(record.launch, self._grace, proven=True)
        else:
            self._drop(group)
        self.changed.set()

    def delete_secret(self, group: str) -> None:
        """Handle a deleted secret. It shares the endpoint's lease, so it is retained as long as the endpoint is."""
        record = self._records.get(group)
        if record is None or not self._may_live(record):
            self._secrets.pop(group, None)
            self._invalidate_caches()
            self.changed.set()

    def delete_pool(self, pool: str) -> None:
        self._pools.pop(pool, None)
        self.least_loaded_pools.discard(pool)
        self._on_pools_changed()

    def forget(self, launch: str) -> None:
        """Remove a launch whose grace period is over."""
        if (record := self._launches.get(launch)) is not None:
            self._drop(record.group)
        self.unverified.settle(launch)

    def _may_live(self, record: EndpointRecord) -> bool:
        """Return whether nothing in etcd implies that this launch has ended."""
        registered = self._generations.get(record.group)
        return registered is not None and registered.launch == record.launch and not self.fault_of(record.launch)

    def _drop_if_ended(self, group: str) -> None:
        """Drop an unverified launch as soon as etcd contradicts it."""
        record = self._records.get(group)
        if record is not None and record.launch in self.unverified and not self._may_live(record):
            self._drop(group)

    def _drop(self, group: str) -> None:
        record = self._records.pop(group)
        self._views.pop(group)
        if (secret := self._secrets.get(group)) is not None and secret.launch == record.launch:
            del self._secrets[group]
        self._forget_launch(record.launch)

    def _forget_launch(self, launch: str) -> None:
        self._launches.pop(launch, None)
        self.prefixes.pop(launch, None)
        self.speeds.forget(launch)
        if self.fault_of(launch) is None:
            self._health.pop(launch, None)
        for decode, health in self.health().items():
            if launch in health.pairs:
                pairs = {prefill: state for prefill, state in health.pairs.items() if prefill != launch}
                self._set_health(decode, replace(health, pairs=pairs))
        self.unverified.settle(launch)
        self._invalidate_caches()


def _make_endpoint(record: EndpointRecord, gateways: int) -> Endpoint:
    role = group_role(record.role)
    is_known_role = role in tuple(Role)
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
        state=_parse_state(record.state) if is_known_role else EndpointState.UNFIT,
        deterministic=record.deterministic,
        node=record.node,
        adapters=frozenset(record.adapters),
        engine_version=record.engine_version,
        gateways=gateways,
        capabilities=frozenset(record.capabilities),
        role=Role(role) if is_known_role else Role.UNIFIED,
        task=task_of(record.role),
        routes=frozenset(() if role in (Role.PREFILL, Role.DECODE) else record.routes),
        template_hash=record.template_hash,
    )


def _parse_state(value: str) -> EndpointState:
    """Parse an endpoint state; an unknown one gets no new work."""
    try:
        return EndpointState(value)
    except ValueError:
        return EndpointState.UNFIT
