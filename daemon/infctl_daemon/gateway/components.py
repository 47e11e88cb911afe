"""Builds every object of a gateway, lowest layer first, and connects them."""

import ssl
from collections.abc import Callable
from typing import TYPE_CHECKING

import aiohttp

from infctl.adapters.migrating_store import FIRST_VALKEY_REVISION
from infctl.config.host_pattern import PUBLIC_HOSTS
from infctl.domain.model import Limits
from infctl.ports.request_store import RequestStore
from infctl.ports.store import Store
from infctl.ports.tls import TlsFiles
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord, EventRecord, FaultNotice
from infctl.store.records.poison import LoadLimitRecord, PoisonRecord
from infctl_daemon.gateway.admin.abort_check import AbortCheck
from infctl_daemon.gateway.admin.drain import GatewayDrain
from infctl_daemon.gateway.admin.history_routes import HistoryRoutes
from infctl_daemon.gateway.admin.intents import StreamIntentRunner
from infctl_daemon.gateway.admin.metrics_collector import GatewayMetricsCollector
from infctl_daemon.gateway.admin.private_ids import keep_ids_private
from infctl_daemon.gateway.admin.routes import AdminRoutes
from infctl_daemon.gateway.admin.status import GatewayStatus
from infctl_daemon.gateway.admin.stream_routes import StreamRoutes
from infctl_daemon.gateway.auth.middleware import AuthMiddleware
from infctl_daemon.gateway.cli import GatewaySettings
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.cors import allow_origins
from infctl_daemon.gateway.delivery.respond import Responder
from infctl_daemon.gateway.handover import Address
from infctl_daemon.gateway.health.detector import FailureDetector
from infctl_daemon.gateway.health.pair_canary import PairCanary
from infctl_daemon.gateway.health.stragglers import StragglerMonitor
from infctl_daemon.gateway.history.writer import HistoryWriter
from infctl_daemon.gateway.journal.blocks import BlockStore
from infctl_daemon.gateway.journal.budget import BudgetSettings, StorageBudget
from infctl_daemon.gateway.journal.compaction import Compactor
from infctl_daemon.gateway.journal.leases import HeldLease, LeasePool, RotatingLease
from infctl_daemon.gateway.journal.ownership import OwnershipCheck
from infctl_daemon.gateway.journal.records import Leases, RecordPublisher
from infctl_daemon.gateway.journal.renewal import RENEW_AFTER, JournalRenewal
from infctl_daemon.gateway.journal.token_log import TokenLog
from infctl_daemon.gateway.journal.valkey import ValkeyBackend
from infctl_daemon.gateway.journal.writer import JournalWriter
from infctl_daemon.gateway.request.images import ImageLoader, open_public_socket
from infctl_daemon.gateway.resume.abort import Aborter
from infctl_daemon.gateway.resume.cancel import Canceller
from infctl_daemon.gateway.resume.idempotency import IdempotencyKeys
from infctl_daemon.gateway.resume.peer_tls import PeerTls
from infctl_daemon.gateway.resume.peers import PeerKey, Peers
from infctl_daemon.gateway.resume.remote_cancel import RemoteCanceller
from infctl_daemon.gateway.resume.response_store import ResponseStore
from infctl_daemon.gateway.resume.restore import Restorer
from infctl_daemon.gateway.resume.stored_responses import StoredResponses
from infctl_daemon.gateway.resume.takeover import Takeover
from infctl_daemon.gateway.routing.circuit_breakers import CircuitBreakers
from infctl_daemon.gateway.routing.daemon_probe import DaemonProbe
from infctl_daemon.gateway.routing.engine_client import EngineClient
from infctl_daemon.gateway.routing.kv_feed import KvFeeds
from infctl_daemon.gateway.routing.lease_grace import LeaseGrace
from infctl_daemon.gateway.routing.snapshot import SnapshotFile
from infctl_daemon.gateway.routing.variants import Variants
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.routing.worker_rpc import WorkerRpc
from infctl_daemon.gateway.scheduler.blame.failover import Failover
from infctl_daemon.gateway.scheduler.blame.isolation import Isolation
from infctl_daemon.gateway.scheduler.blame.load_limits import LoadLimits
from infctl_daemon.gateway.scheduler.blame.suspects import Suspects
from infctl_daemon.gateway.scheduler.blame.verdict_store import TTL_SECONDS, VerdictStore
from infctl_daemon.gateway.scheduler.cache.conversations import Conversations
from infctl_daemon.gateway.scheduler.cache.turns import Turns
from infctl_daemon.gateway.scheduler.dispatcher import Dispatcher
from infctl_daemon.gateway.scheduler.moves.conversation_moves import ConversationMoves
from infctl_daemon.gateway.scheduler.moves.migration import Migrator
from infctl_daemon.gateway.scheduler.moves.output_checkpoints import OutputCheckpoints
from infctl_daemon.gateway.scheduler.moves.prefill_queue import PrefillQueue
from infctl_daemon.gateway.scheduler.moves.slice_request import SliceSender
from infctl_daemon.gateway.scheduler.peer_state import PeerState
from infctl_daemon.gateway.scheduler.queues.admission import Admission
from infctl_daemon.gateway.scheduler.queues.launch_watch import LaunchWatch
from infctl_daemon.gateway.scheduler.queues.model_demand import ModelDemand
from infctl_daemon.gateway.scheduler.queues.queue_watch import QueueWatch
from infctl_daemon.gateway.scheduler.queues.replay_queue import ReplayQueue
from infctl_daemon.gateway.scheduler.queues.slot_queue import SlotQueue
from infctl_daemon.gateway.scheduler.queues.slots import Slots
from infctl_daemon.gateway.scheduler.router import Router
from infctl_daemon.gateway.server.launch_queue import LaunchQueue
from infctl_daemon.gateway.server.listener import Listener
from infctl_daemon.gateway.server.model_names import ModelNames
from infctl_daemon.gateway.server.operator_routes import OperatorRoutes
from infctl_daemon.gateway.server.pipeline import Pipeline
from infctl_daemon.gateway.server.probes import RolloutProbes
from infctl_daemon.gateway.server.responses_routes import ResponsesRoutes
from infctl_daemon.gateway.server.retry_loop import RetryLoop
from infctl_daemon.gateway.server.revocation import Revoker
from infctl_daemon.gateway.server.routes import ClientRoutes
from infctl_daemon.gateway.server.shedding import LoadShedder
from infctl_daemon.gateway.streams.registry import StreamRegistry
from infctl_daemon.gateway.streams.request_registry import RequestRegistry
from infctl_daemon.gateway.telemetry.access_log import AccessLog
from infctl_daemon.gateway.telemetry.fault_impact import LEASE_EVERY, RETENTION
from infctl_daemon.gateway.telemetry.load_report import LoadReport
from infctl_daemon.gateway.telemetry.publishing import PublishWatcher
from infctl_daemon.gateway.telemetry.stream_info import StreamInfoCache
from infctl_daemon.gateway.telemetry.stream_metrics import StreamMetrics
from infctl_daemon.gateway.telemetry.tracer import Tracer
from infctl_daemon.gateway.telemetry.usage import UsageMeter
from infctl_daemon.gateway.tokenizer.cache import TokenizerCache
from infctl_daemon.gateway.tools.ledger import ToolLedger
from infctl_daemon.gateway.tools.rewind_guard import RewindGuard
from infctl_daemon.gateway.tools.routes import ToolRoutes
from infctl_daemon.gateway.tools.space import LedgerSpace
from infctl_daemon.gateway.upstream.last_seen import LastSeen
from infctl_daemon.gateway.upstream.poller import Poller
from infctl_daemon.gateway.upstream.pool import IDLE_TIMEOUT, ConnectionPool
from infctl_daemon.runtime import log as logging
from infctl_daemon.runtime.client_tls import ClientTls
from infctl_daemon.runtime.connection_limiter import ConnectionLimiter
from infctl_daemon.runtime.read_access import ReadAccess
from infctl_daemon.runtime.recorder import Recorder
from infctl_engine import host_memory

if TYPE_CHECKING:
    from infctl_daemon.runtime.otlp import OtlpExporter

RECORD_TTL = 900.0  # long enough for an operator to inspect a stream that has ended
LEASE_ROTATION = 60.0  # keeps leases small, and a record outlives its TTL by no more
WAITING_MEMORY_SHARE = 0.125  # of what is available at the start; engines on the same host have yet to take theirs
ADMIN_CONNECTIONS = 256  # far more than scrapers and dashboards need, and few of the file descriptors


class Components:
    """The objects of one gateway, before any of them runs. Raises ConfigError."""

    def __init__(self, settings: GatewaySettings, store: Store, tokenizers: TokenizerCache) -> None:
        self.settings = settings
        self.store = store
        self.context = GatewayContext(
            settings.process_name,
            Keys(settings.cluster),
            settings.limits,
            Recorder("gateway"),
            worker_of=settings.name if settings.worker else "",
        )
        self.on_drain_intent: Callable[[bool], None] = lambda drained: None
        self._log = logging.get("gateway", gateway=settings.name)
        self._sessions: list[aiohttp.ClientSession] = []
        self._exporter: OtlpExporter | None = None
        self._auth = AuthMiddleware(settings.access, self._log, self.context.counters, settings.usage_descriptor)
        self._build_routing(tokenizers)
        self._build_journal()
        self._build_scheduler()
        self._build_ports()
        self.has_table = self.table.ready

    def _make_session(
        self,
        limit: int = 0,
        limit_per_host: int = 0,
        tls: ssl.SSLContext | None = None,
        socket_factory: aiohttp.SocketFactoryType | None = None,
    ) -> aiohttp.ClientSession:
        """Return a separate connection pool, so that slow requests cannot starve heartbeats.

        Its idle connections expire before an engine or a node daemon closes them.
        """
        connector = aiohttp.TCPConnector(
            limit=limit,
            limit_per_host=limit_per_host,
            ssl=tls or True,
            keepalive_timeout=IDLE_TIMEOUT,
            socket_factory=socket_factory,
        )
        self._sessions.append(aiohttp.ClientSession(connector=connector, cookie_jar=aiohttp.DummyCookieJar()))
        return self._sessions[-1]

    def _build_routing(self, tokenizers: TokenizerCache) -> None:
        settings = self.settings
        context = self.context
        ca = self.settings.access.engine_ca
        self._engine_tls = ClientTls(TlsFiles(ca=ca), self._log, "engines") if ca else None
        self._engine_ssl = self._engine_tls.context if self._engine_tls else None
        http = self._make_session(256, tls=self._engine_ssl)
        self._snapshot = SnapshotFile(settings.state_file("snapshot.json"), settings.cluster, settings.snapshot_max_age)
        self._daemons = DaemonProbe(http, settings.etcd.tls, ca)
        table = self.table = RoutingWatcher(
            self.store,
            context.keys,
            tokenizers,
            2 * context.limits.lease_ttl,
            self._snapshot,
            daemons=self._daemons,
            has_engine_ca=ca is not None,
        )
        self.breakers = CircuitBreakers(table, context.counters)
        self._lease_grace = LeaseGrace(table, http, context.limits.probe, self._daemons)
        self.kv_feeds = KvFeeds(context, table, DaemonProbe(self._make_session(), settings.etcd.tls, ca))
        self.engines = EngineClient(table, http)
        self.variants = Variants(table)
        self.last_seen = LastSeen(context.now)
        self.poller = Poller(self.last_seen)
        self.pool = ConnectionPool()
        self.registry = StreamRegistry(table)
        self.requests = RequestRegistry(lambda: context.limits.resume_window)

    def _build_journal(self) -> None:
        context = self.context
        store = self.store
        self._valkey: ValkeyBackend | None = None
        if (target := self.settings.request_store) is not None:
            self._valkey = ValkeyBackend(
                *target,
                etcd=store,
                keys=context.keys,
                migrated_marker=self.settings.state_file("migrated"),
                ttl=_retention(context.limits),
                on_loss=self._on_store_loss,
                on_shards_changed=lambda: self.renewal.mark_all_lost(),
            )
            context.is_shard_down = self._valkey.is_shard_down
            context.valkey_url = target[0].url
        self.request_store: RequestStore = self._valkey.store if self._valkey else store
        self.own_lease = HeldLease(store, context.limits.lease_ttl)
        self._live_lease = LeasePool(self.request_store, context.limits.resume_window, on_new=self._record_all)
        self.expiring_lease = RotatingLease(self.request_store, ttl=_retention(context.limits), interval=LEASE_ROTATION)
        self._impact_lease = RotatingLease(store, ttl=RETENTION, interval=LEASE_EVERY)
        etcd_lease = self._valkey.etcd_lease if self._valkey else self.expiring_lease
        leases = self._leases = Leases(self._live_lease, self.expiring_lease.current, etcd_lease.current)
        self.journal = JournalWriter(
            self.request_store, fence_all=self._valkey is not None, is_shard_down=context.is_shard_down
        )
        self.etcd_writer = self._valkey.etcd_writer if self._valkey else self.journal
        self._build_budgets()
        self.token_log = TokenLog(
            self.blocks, self.journal, leases.expiring, self.settings.journal, self.expiring_lease.ttl
        )
        self.records = RecordPublisher(
            context=context, table=self.table, journal=self.journal, etcd_writer=self.etcd_writer,
            token_log=self.token_log, leases=leases,
        )  # fmt: skip
        self.renewal = JournalRenewal(
            context=context, store=self.request_store, requests=self.requests, lease=leases.expiring,
            token_log=self.token_log, journal=self.journal,
            may_return_empty=lambda: self._valkey is not None and self._valkey.is_down,
        )  # fmt: skip
        self.ownership = OwnershipCheck(context, self.registry, self.last_seen, self.journal, self.own_lease)
        self.last_seen.on_wake = self.ownership.on_pause
        self.table.on_replaced = lambda message: self.records.announce("store.replaced", "store", "", message, {})

    def _build_budgets(self) -> None:
        """The ledger has a budget of its own only if it is in another store than the rest."""
        context = self.context
        keys = context.keys
        quota = self.settings.journal.quota
        limits = self.settings.storage
        has_keys = self._auth.has_keys
        self._compactor = Compactor(self.store, keys, self.settings.journal.compact)
        if self._valkey:
            self.budget = StorageBudget(self.request_store, keys.valkey_usage, limits, quota, None, has_keys)
            etcd_limits = BudgetSettings()
            self._etcd_budget = StorageBudget(
                self.store, keys.etcd_usage, etcd_limits, quota, self._compactor, has_keys
            )
        else:
            self.budget = StorageBudget(self.store, keys.etcd_usage, limits, quota, self._compactor, has_keys)
            self._etcd_budget = self.budget
        self.blocks = BlockStore(
            self.request_store,
            keys,
            self.budget,
            min_revision=FIRST_VALKEY_REVISION if self._valkey else 0,
            is_shard_down=context.is_shard_down,
        )

    def _build_scheduler(self) -> None:
        """Build what starts, watches and observes attempts."""
        context = self.context
        table = self.table
        registry = self.registry
        slot_queue = SlotQueue(table, Slots(table), self.requests)
        self._queue_watch = QueueWatch(context, table, registry, slot_queue)
        self.admission = Admission(
            table,
            slot_queue,
            self.settings.admission,
            context.counters,
            registry.streams.__len__,
            context.now,
            context.note_trouble,
            int(WAITING_MEMORY_SHARE * host_memory.available_bytes()) // self.settings.workers,
        )
        slot_queue.limit_wait = self._queue_watch.limit_wait
        slot_queue.on_shorter = self.admission.wake
        slot_queue.slots.on_reports_due = slot_queue.wake
        self._build_crash_handling()
        conversations = Conversations(context, table)
        self._turns = Turns(context, table, conversations, slot_queue)
        router = Router(table, self._isolation, self.requests, registry, slot_queue, conversations)
        sender = SliceSender(table, self.engines, self.pool, self._engine_ssl)
        self.prefill_queue = PrefillQueue(context, table, registry, sender, self.admission.wake)
        self.migrator = Migrator(table, registry, router, self.admission, self._failover, self.prefill_queue)
        table.on_capacity = self.migrator.wake
        moves = self._conversation_moves = ConversationMoves(
            context, table, registry, router, self.prefill_queue, conversations
        )
        self.prefill_queue.on_copy_ended = moves.on_copy_ended
        self._checkpoints = OutputCheckpoints(context, table, registry, sender, self.admission.wake)
        self._peer_state = PeerState(context, table, self.admission, conversations, self.store)
        pairs = PairCanary(context, table, self.engines, self.records, self._make_session(tls=self._engine_ssl))
        self.detector = FailureDetector(
            context=context, table=table, registry=registry, router=router, admission=self.admission,
            failover=self._failover, breakers=self.breakers, engines=self.engines, records=self.records,
            ownership=self.ownership, last_seen=self.last_seen, pairs=pairs, migrator=self.migrator,
        )  # fmt: skip
        self.prefill_queue.on_failure = self.detector.slice_failed
        self.rpc = WorkerRpc(
            table, self._make_session(0, 64, self._engine_ssl), router.any_worker, self.detector.quarantine.on_failure
        )
        self._stragglers = StragglerMonitor(
            context=context, table=table, engines=self.engines, registry=registry, router=router, migrator=self.migrator
        )
        self.tracer = self._make_tracer()
        trace_of = self.tracer.context_for if self.tracer else lambda stream, epoch: stream.caller.trace
        self.dispatcher = Dispatcher(
            context=context, table=table, registry=registry, router=router, admission=self.admission,
            replays=self.replays, breakers=self.breakers, engines=self.engines, failures=self.detector,
            poller=self.poller, pool=self.pool, last_seen=self.last_seen, engine_tls=self._engine_ssl,
            trace_of=trace_of, launches=self._launches, suspects=self._suspects, isolation=self._isolation,
            prefill_queue=self.prefill_queue,
        )  # fmt: skip
        self.stream_info = StreamInfoCache(self.token_log)
        self.stream_metrics = StreamMetrics(context, table)
        self.load = LoadReport(
            context, table, registry, self.detector.prefills, pairs.unpaired, conversations, moves.count_left
        )
        self._probes = RolloutProbes(
            context=context,
            table=table,
            variants=self.variants,
            rpc=self.rpc,
            dispatcher=self.dispatcher,
            load=self.load,
        )
        table.on_fault = self._on_fault
        table.on_endpoint = self._on_endpoint
        # Telemetry comes first: the others forget a stream when it closes.
        registry.observers = [self.records, self.stream_info, self.stream_metrics, self.load]
        registry.observers += [self.tracer] if self.tracer else []
        registry.observers += [PublishWatcher(context, table, self._daemons, registry, self.records, self.tracer)]
        registry.observers += [self.requests, self.token_log, self.detector, self._failover, self.prefill_queue]
        registry.observers += [self._suspects, self.dispatcher, self._probes, conversations, moves, self._queue_watch]

    def _build_crash_handling(self) -> None:
        context = self.context
        table = self.table
        launches = self._launches = LaunchWatch(
            context=context, table=table, store=self.store, last_seen=self.last_seen
        )
        lease = RotatingLease(self.store, ttl=TTL_SECONDS + LEASE_ROTATION, interval=LEASE_ROTATION)
        etcd = self.store, self.etcd_writer, lease.current
        requests = VerdictStore(*etcd, context.keys.poison_requests, PoisonRecord)
        limits = VerdictStore(*etcd, context.keys.load_limits, LoadLimitRecord)
        self._suspects = Suspects(context, launches, requests)
        self._isolation = Isolation(context, table, launches, self._suspects)
        load_limits = LoadLimits(context, table, launches, self._suspects, limits, self.records)
        table.cluster_load.find_crash_limit = load_limits.find_limit
        self.replays = ReplayQueue(context)
        self._failover = Failover(context, table, self.replays, self._suspects, load_limits)
        launches.on_faulty_gpu = self._suspects.clear_faulty_gpus
        self._crash_handling = launches, lease, requests, limits, load_limits

    def _make_tracer(self) -> Tracer | None:
        if (traces := self.settings.traces) is None:
            return None
        from infctl_daemon.runtime.otlp import OtlpExporter  # an optional dependency

        self._exporter = OtlpExporter(traces.endpoint, "infctl-gateway", self.context.name)
        return Tracer(self._exporter, traces.ratio, self.table)

    def _build_ports(self) -> None:
        """Build the peer port, the client port and the admin port."""
        settings = self.settings
        context = self.context
        store = self.store
        table = self.table
        registry = self.registry
        access = settings.access
        bounds = settings.access.bounds
        requests = self.requests
        space = LedgerSpace(store, context.keys, settings.tools, self._etcd_budget)
        ledger = ToolLedger(store, context.keys, space, table.confirm_history, checks_runs=self._valkey is not None)
        guard = RewindGuard(store, context.keys, space, table.confirm_history)
        responder = Responder(
            context=context, requests=requests, poller=self.poller, tracer=self.tracer, keep_alive=settings.keep_alive,
            always_ids=settings.always_ids, guard=guard,
        )  # fmt: skip
        aborts = AbortCheck(context, table, self.engines, self.records, self.load.latency, store)
        self.engines.on_abort = aborts.aborted
        self._failover.await_aborts = aborts.forgotten
        canceller = RemoteCanceller(context, self.engines, store, self.request_store)
        self._intents = StreamIntentRunner(
            context=context, table=table, registry=registry, records=self.records, store=store,
            request_store=self.request_store, migrator=self.migrator, aborts=aborts, canceller=canceller,
        )  # fmt: skip
        self._drain = GatewayDrain(
            context, store, registry, self.records, lambda: self.admission.stats()["waiting"], self._apply_drain_intent
        )
        registry.observers.append(self._drain)

        self._peer_key = PeerKey(store, context.keys, self.table)
        self._peer_tls = PeerTls(access.peer_tls, self._log)
        limiter = ConnectionLimiter(
            bounds.most,
            bounds.head,
            self._peer_tls.server,
            slow_client=bounds.slow_client,
            owner_only=access.owner_only,
        )
        peers = Peers(
            context=context, requests=requests, responder=responder, journal=self.journal, key=self._peer_key,
            http=self._make_session(), limiter=limiter, tls=self._peer_tls,
        )  # fmt: skip
        self._peer_port = Listener(peers.app(), limiter, self._peer_tls.server, bounds.idle, bounds.header_bytes)

        self.restorer = Restorer(
            context=context, registry=registry, requests=requests, dispatcher=self.dispatcher,
            token_log=self.token_log, variants=self.variants, rpc=self.rpc,
        )  # fmt: skip
        self.takeover = Takeover(
            context=context, store=store, request_store=self.request_store, requests=requests, responder=responder,
            restorer=self.restorer, peers=peers, leases=self._leases, on_taken=self._intents.recheck, guard=guard,
            last_outage=self._find_last_outage,
        )  # fmt: skip
        keys = IdempotencyKeys(
            context, self.request_store, self.takeover, self._leases.expiring, lambda: self.admission.bounds.wait,
            etcd=(store, self._leases.etcd) if self._valkey else None,
        )  # fmt: skip
        self.pipeline = Pipeline(
            context=context, table=table, variants=self.variants, rpc=self.rpc, admission=self.admission,
            dispatcher=self.dispatcher, replays=self.replays, requests=requests, token_log=self.token_log,
            records=self.records, idempotency=keys, responder=responder, guard=guard, limits=settings.output_limits,
        )  # fmt: skip
        self.response_store = ResponseStore(context, self.blocks, settings.responses)
        responses = self.responses = StoredResponses(
            context, requests, self.response_store, self.takeover, peers, self.token_log
        )
        peers.on_response_deleted = responses.forget
        peers.find_in_memory = responses.find_in_memory
        registry.observers.insert(registry.observers.index(requests), responses)
        usage = self._usage = UsageMeter(
            context=context, table=table, registry=registry, requests=requests, journal=self.journal,
            access_log=AccessLog(settings.access_log) if settings.access_log else None,
            history=HistoryWriter(settings.history, settings.name) if settings.history else None,
        )  # fmt: skip
        registry.observers.insert(registry.observers.index(requests), usage)
        auth = self._auth
        self._revoker = Revoker(auth.api_keys, registry)
        self._shedder = LoadShedder(context, self.poller, self.last_seen)
        names = ModelNames(table, settings.default_model, settings.accept_any_model, settings.lone_model_takes_any_name)
        demand = ModelDemand(context, table, self._launches, registry, self.admission)
        launch_queue = LaunchQueue(
            context=context, table=table, registry=registry, admission=self.admission, launches=self._launches,
            keep_alive=settings.keep_alive,
        )  # fmt: skip
        retries = RetryLoop(
            context=context, names=names, variants=self.variants, launches=self._launches, queue=launch_queue,
            idempotency=keys, demand=demand,
        )  # fmt: skip
        routes = ClientRoutes(
            context=context,
            table=table,
            auth=auth,
            revoker=self._revoker,
            pipeline=self.pipeline,
            retries=retries,
            takeover=self.takeover,
            canceller=Canceller(requests, peers, canceller, self.takeover.is_after_outage),
            max_body=settings.max_body,
            media_hosts=(PUBLIC_HOSTS,) if settings.media_hosts is None else settings.media_hosts,
            images=ImageLoader(
                settings.images,
                settings.media_hosts or (),
                self._make_session(256, 32),
                self._make_session(256, 32, socket_factory=open_public_socket),
            ),
            names=names,
            responses=ResponsesRoutes(responses, retries),
            tools=ToolRoutes(ledger),
            operator=OperatorRoutes(
                table, self._make_session(0, 64, self._engine_ssl), auth, Aborter(requests, peers, table)
            ),
            usage=usage,
            shedder=self._shedder,
        )
        self.client_app = routes.app()
        allow_origins(self.client_app, settings.cors_origins)
        self._client_port = Listener(self.client_app, auth.limiter, auth.tls, bounds.idle, bounds.header_bytes)

        self.status = GatewayStatus(
            context=context, table=table, registry=registry, admission=self.admission, failover=self._failover,
            isolation=self._isolation, breakers=self.breakers, journal=self.journal, lease=self.own_lease,
            compactor=self._compactor, clients=auth.limiter, load=self.load, aborts=aborts, usage=usage,
            etcd_writer=self.etcd_writer, journal_lease=self.expiring_lease, prefill_queue=self.prefill_queue,
            demand=demand, tls=auth.tls if settings.worker <= 1 else None,
        )  # fmt: skip
        self.collector = GatewayMetricsCollector(self.status, self.stream_metrics)
        is_guarded = access.knows_operators or access.owner_only
        streams = StreamRoutes(context, registry, requests, self.stream_info, self.records, is_guarded)
        # Only the supervisor reaches a worker's port, and it has checked the caller.
        credentials = (None, None) if settings.worker else (access.admin_token_file, access.admin_tls)
        readers = ReadAccess(*credentials, self._log, "the admin port")
        tls = readers.tls
        limiter = ConnectionLimiter(
            ADMIN_CONNECTIONS, bounds.head, tls, owner_only=access.owner_only and not settings.worker
        )
        admin = AdminRoutes(self.status, self.collector, streams, readers, limiter)
        admin_app = admin.app()
        HistoryRoutes(settings.history).add_to(admin_app.router)
        if not access.knows_operators and not settings.worker:
            admin_app.middlewares.append(keep_ids_private)
        self._admin_port = Listener(admin_app, limiter, tls, bounds.idle)
        self._ports = {
            "--peer": (self._peer_port, Address(*settings.peer)),
            "--admin": (self._admin_port, Address(*settings.admin)),
            "--listen": (self._client_port, Address(*settings.listen, settings.share_port)),
        }

    def _find_last_outage(self) -> float:
        if self._valkey:
            return max(self.journal.failed_at, self.table.interrupted_at, self._valkey.disturbed_at)
        return max(self.journal.failed_at, self.table.interrupted_at)

    def _on_store_loss(self) -> None:
        self.budget.reset()
        self._record_all()
        self.renewal.mark_all_lost()
        self.response_store.write_all_again()

    def _record_all(self) -> None:
        """Write the records of running streams again, because the store may no longer have them."""
        for stream in self.registry.streams.values():
            self.records.state_changed(stream)

    def _on_endpoint(self, record: EndpointRecord) -> None:
        self._conversation_moves.endpoint_changed(record)
        self.migrator.endpoint_changed(record)

    def _on_fault(self, notice: FaultNotice) -> None:
        if self.table.record(notice.launch) is not None:
            self.stream_metrics.noticed(notice)
        self.detector.fault(notice)

    def _write_impact(self, event_id: str, record: EventRecord) -> None:
        self.etcd_writer.put(self.context.keys.event(event_id), encode(record), self._impact_lease.current)

    def _apply_drain_intent(self, drained: bool) -> None:
        self.set_drained(drained)
        self.on_drain_intent(drained)

    def set_drained(self, drained: bool) -> None:
        self.context.drained = drained
        self._client_port.keep_alive = not drained and not self.context.replaced_by
        self.table.publish_soon()


def _retention(limits: Limits) -> float:
    """Return for how many seconds a stream's records are kept: until their renewal, and then for a reconnect."""
    return max(RECORD_TTL, RENEW_AFTER + limits.resume_window + 5 * LEASE_ROTATION)
