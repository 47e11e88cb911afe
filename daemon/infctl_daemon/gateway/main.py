"""`infctl-gateway`: wiring, life and end of one gateway process.

Start: listen at once, keep trying the store and say so; `/ready` turns 200 when the table was read and a group is
ready. End (SIGTERM, SIGINT): take no new requests, let running streams finish for the grace, then leave them to others.
SIGHUP takes over what can change in a running gateway.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import faulthandler
import os
import re
import signal
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import aiohttp
import structlog
import uvloop

from infctl import __version__
from infctl.adapters.etcd import EtcdStore
from infctl.config.access import Access
from infctl.config.host_address import only_this_host
from infctl.domain.admission import Bounds
from infctl.domain.errors import InfctlError
from infctl.domain.ids import base32
from infctl.domain.model import Limits
from infctl.ports.tls import TlsFiles
from infctl.store import stamp
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records import EventRecord, GatewayRecord
from infctl_daemon.gateway.admin import admin_app
from infctl_daemon.gateway.cancel import Elsewhere
from infctl_daemon.gateway.connections import ClientRunner
from infctl_daemon.gateway.core import Core
from infctl_daemon.gateway.damage import ANEW, KEPT
from infctl_daemon.gateway.fleet import Fleet
from infctl_daemon.gateway.gate import Gate
from infctl_daemon.gateway.http import client_app, shortcut
from infctl_daemon.gateway.idle_check import IdleCheck
from infctl_daemon.gateway.intents import Intents
from infctl_daemon.gateway.joining import Joining
from infctl_daemon.gateway.journal import Journal
from infctl_daemon.gateway.leases import HeldLease, RotatingLease
from infctl_daemon.gateway.leaving import DRAIN, leave
from infctl_daemon.gateway.ledger import JournalSettings, Ledger
from infctl_daemon.gateway.media import AllowedHosts
from infctl_daemon.gateway.moves import Moves
from infctl_daemon.gateway.numbers import Numbers
from infctl_daemon.gateway.options import add_options, find_settings, read_arguments
from infctl_daemon.gateway.others import Others
from infctl_daemon.gateway.peer_tls import PeerTls
from infctl_daemon.gateway.peers import PeerKey, Peers
from infctl_daemon.gateway.precedent import LARGEST
from infctl_daemon.gateway.site import open_port
from infctl_daemon.gateway.snapshot import SnapshotFile, SnapshotKeeper
from infctl_daemon.gateway.takeover import Takeover
from infctl_daemon.gateway.trace_options import TraceSettings
from infctl_daemon.gateway.vigil import Vigil
from infctl_daemon.gateway.vocabulary import Vocabularies
from infctl_daemon.gateway.wake import Wake
from infctl_daemon.gateway.witness import Daemons
from infctl_daemon.runtime import log as logging
from infctl_daemon.runtime.bearer import Token
from infctl_daemon.runtime.client_tls import ClientTls
from infctl_daemon.runtime.console import complain
from infctl_daemon.runtime.door import Door
from infctl_daemon.runtime.etcd_options import EtcdAt
from infctl_daemon.runtime.many_clients import prepare
from infctl_daemon.runtime.recorder import Recorder
from infctl_daemon.runtime.sdnotify import Notifier, feed_watchdog
from infctl_daemon.runtime.server_tls import ServerTls

if TYPE_CHECKING:
    from infctl.config.gateway import GatewayConfig
    from infctl_daemon.runtime.otlp import OtlpExporter

log = structlog.get_logger()
PUBLISH_EVERY = 2.0
PUBLISH_AGAIN = 0.1  # never sooner than this after the last time
FADE_TTL = 900.0
FADE_EVERY = 60.0
LINGER = 2.0  # how long the rest of a body is read that nobody wants
MOST_OPERATORS = 256  # connections
SERVING = "routing table read"


def main(argv: Sequence[str] | None = None) -> int:
    words = list(sys.argv[1:] if argv is None else argv)
    match words[:1]:
        case ["check-config"]:
            return _check_config(words[1:])
        case ["run"]:
            words = words[1:]
    arguments = read_arguments(words)
    # a watchdog that ends us (SIGABRT) leaves in the log where the loop stood
    faulthandler.enable()
    logging.configure(arguments.log_level or "info")
    try:
        # its connections cost a tenth less for each token than asyncio's own
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(_run(arguments, Notifier.from_environment(), **find_settings(arguments)))
    except InfctlError as error:
        return complain(error)
    return 0


def _check_config(words: Sequence[str]) -> int:
    from infctl_daemon.gateway.check_config import DEFAULT_FILE, check, print_schema
    from infctl_daemon.runtime.settings import report

    parser = argparse.ArgumentParser(
        prog="infctl-gateway check-config",
        description="Says everything that is wrong with the settings (exit 2), or every value and where it comes from.",
    )
    parser.add_argument("file", nargs="?", metavar="FILE", help=f"default: --config, or {DEFAULT_FILE}")
    parser.add_argument("--schema", action="store_true", help="print the JSON schema of gateway.yaml instead")
    add_options(parser)
    arguments = parser.parse_args(words)
    if arguments.schema:
        return print_schema()
    arguments.config = arguments.file or arguments.config or DEFAULT_FILE
    try:
        return report(check(arguments, arguments.config))
    except InfctlError as error:
        return complain(error)


async def _run(
    arguments: argparse.Namespace,
    notify: Notifier,
    etcd: EtcdAt,
    cluster: str,
    name: str,
    listen: tuple[str, int],
    admin: tuple[str, int],
    peer: tuple[str, int],
    journalled: JournalSettings,
    share_port: bool,
    stop_grace: float,
    access: Access,
    limits: Limits,
    bounds: Bounds,
    max_body: int | None,
    media_hosts: AllowedHosts,
    keep_alive: float,
    state_dir: Path,
    snapshot_max_age: float,
    traces: TraceSettings | None,
) -> None:
    keys = Keys(cluster)
    store = EtcdStore(etcd.endpoints, tls=etcd.tls)
    file = SnapshotFile(state_dir / f"{re.sub('[^a-zA-Z0-9.-]', '_', name)}.snapshot.json", cluster, snapshot_max_age)
    fleet = Fleet(store, keys, Vocabularies(state_dir / "tokenizers"), grace=2 * limits.lease_ttl, file=file)
    journal = Journal(store)
    recorder = Recorder("gateway")
    own = HeldLease(store, limits.lease_ttl)
    live = HeldLease(store, limits.resume_window, on_new=lambda: core.tell.record_all())
    fading = RotatingLease(store, ttl=_kept_for(limits), every=FADE_EVERY)
    lasting = RotatingLease(store, ttl=KEPT, every=ANEW)
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    logging.sign(gateway_id=name)
    logger = logging.get("gateway", gateway=name)
    engine_tls = ClientTls(TlsFiles(ca=access.engine_ca), logger, "engines") if access.engine_ca else None
    fleet.knows_engines = engine_tls is not None
    async with (
        aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=256, ssl=engine_tls.context if engine_tls else True)
        ) as http,
        aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, limit_per_host=64, ssl=engine_tls.context if engine_tls else True)
        ) as renders,
        # a stream shown for another gateway holds its connection to the end: engines are asked apart from them
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as between,
    ):
        ledger = Ledger(store, journal, keys, fading.current, journalled)
        core = Core(
            name, keys, limits, fleet, journal, ledger, recorder, http,
            live_lease=live.current,
            fading_lease=fading.current,
            own_lease=own.current,
            bounds=bounds,
            engine_tls=engine_tls.context if engine_tls else None,
            renders=renders,
        )  # fmt: skip
        exporter = _traced(core, traces) if traces is not None else None
        fleet.on_replaced = lambda message: core.tell.announce("store.replaced", "store", "", message, {})
        gate = Gate(access, logger, core.counters)
        runner = partial(
            ClientRunner,
            handler_cancellation=True,
            access_log=None,
            shutdown_timeout=1.0,
            keepalive_timeout=access.bounds.idle,
            lingering_time=LINGER,
        )
        gate.door.on_knock = core.rounds.give_way
        core.precedents.keys = gate.keyring.edition
        known = shortcut(core, gate, keep_alive) if max_body is None or max_body >= LARGEST else None
        app = client_app(core, gate, max_body, keep_alive, media_hosts)
        clients = runner(app, hurry=core.rounds.hurry, shortcut=known)
        idle = IdleCheck(core, store, keys)
        intents = Intents(core, store, keys, Moves(core), idle)
        core.elsewhere = Elsewhere(core, store, keys)
        peer_key = PeerKey(store, keys)
        peer_tls = PeerTls(access.peer_tls, logger)
        peer_door = Door(access.bounds.most, access.bounds.head, peer_tls.server, slow_client=access.bounds.slow_client)
        peers = Peers(core, journal, peer_key, between, keep_alive, peer_door, peer_tls)
        core.takeover = Takeover(core, store, keys, peers, live.current, fading.current, taken=intents.look)
        core.joining = Joining(
            name, store, keys, core.takeover, fading.current, wait=lambda: core.admission.bounds.wait
        )
        gateways = Others(core, store, keys)
        core.recovery.on_trial = fleet.endpoints_changed.set  # the others are told soon
        fleet.daemons = Daemons(http, etcd.tls, access.engine_ca)
        vigil = Vigil(fleet, http, limits.probe, fleet.daemons)
        admin_tls = ServerTls(access.admin_tls, logger, "the operators' port") if access.admin_tls else None
        side_door = Door(MOST_OPERATORS, access.bounds.head, admin_tls)
        others = runner(peers.app())
        token = Token(access.admin_token_file, logger)
        numbers = Numbers(core, journal, idle, own, gate.door)
        operators = runner(
            admin_app(core, journal, token, side_door, gate.door, numbers, guarded=access.knows_operators)
        )
        try:
            url = core.url = await open_port(clients, listen, "--listen", gate.door, gate.tls, share=share_port)
            core.peer = await open_port(others, peer, "--peer", peer_door, peer_tls.server)
            if only_this_host(peer[0]) and not only_this_host(listen[0]):
                hint = "gateways on other hosts cannot ask this one: set --peer to this host's private address"
                log.warning("gateway.peer_is_local", peer=core.peer, hint=hint)
            if media_hosts is None:
                hint = "clients can make workers fetch any URL: set mediaUrlHosts in gateway.yaml ([] allows none)"
                log.warning("gateway.media_urls_open", hint=hint)
            admin_url = await open_port(operators, admin, "--admin", side_door, admin_tls)
            prepare()
            log.info("gateway.listening", gateway=name, url=url, admin=admin_url, endpoints=list(etcd.endpoints))

            def keep_damage(event: str, record: EventRecord) -> None:
                journal.put(keys.event(event), encode(record), lasting.current)

            async with asyncio.TaskGroup() as group:
                work = (own.run(), live.run(), fading.run(), lasting.run(), journal.run(), fleet.run(),
                        core.pulse.run(), vigil.run(), intents.run(), ledger.run(), peer_key.run(),
                        Wake(core, journal, own).run(), gate.keyring.run(), SnapshotKeeper(fleet, file).run(),
                        gateways.run(), _publish(core, keys, journal, own, url, admin_url, idle, gateways),
                        core.chronicle.damages.run(keep_damage), _notify(fleet, notify))  # fmt: skip
                tasks = [group.create_task(w) for w in work]
                tasks += [group.create_task(tls.run()) for tls in (peer_tls.client, engine_tls) if tls is not None]
                tasks.append(_follow_sighup(arguments, core, vigil, fading, notify))
                feed_watchdog(notify)
                await stop.wait()
                notify.stopping(stop_grace + 2 * DRAIN + 1)
                await leave(core, clients, journal, stop_grace)
                for task in tasks:
                    task.cancel()
            with contextlib.suppress(InfctlError):
                await own.release()
        finally:
            core.spares.close()
            await operators.cleanup()
            await others.cleanup()
            await clients.cleanup()
            if exporter is not None:
                await exporter.close()
            recorder.close()
            await store.close()


def _traced(core: Core, settings: TraceSettings) -> OtlpExporter:
    """From now on what becomes of its requests is told to a collector."""
    from infctl_daemon.gateway.traces import Traces
    from infctl_daemon.runtime.otlp import OtlpExporter

    exporter = OtlpExporter(settings.endpoint, "infctl-gateway", core.name)
    core.traces = Traces(exporter, settings.ratio)
    return exporter


def _kept_for(limits: Limits) -> float:
    """Seconds: what is kept of a stream outlives it by the time in which its client may come back."""
    return max(FADE_TTL, limits.request_deadline + limits.resume_window + 2 * FADE_EVERY)


async def _publish(
    core: Core,
    keys: Keys,
    journal: Journal,
    own: HeldLease,
    url: str,
    admin_url: str,
    idle: IdleCheck,
    others: Others,
) -> None:
    """Keep `gateways/<gw>` fresh; who drains a group is told soon that its endpoint was seen."""
    told = core.fleet.endpoints_changed
    incarnation = base32(os.urandom(5), 8)
    started = stamp.now_text()
    while True:
        told.clear()
        others.look()
        record = GatewayRecord(
            gateway=core.name,
            incarnation=incarnation,
            url=url,
            peer=core.peer,
            version=__version__,
            streams=len(core.streams),
            snapshot_revision=core.fleet.revision,
            snapshot_age_ms=round((core.now() - core.fleet.fresh_at) * 1000.0, 1),
            endpoints_revision=core.fleet.endpoints_revision,
            queued=core.admission.stats()["waiting"],
            launches=core.loads(),
            trials=core.recovery.trials(),
            started_at=started,
            updated_at=stamp.now_text(),
            stats={
                "admin": admin_url,
                "journal_lag": journal.lag,
                "counters": dict(core.counters),
                "cancel_to_idle": idle.stats(),
                "admission": core.admission.stats(),
                "recovery": core.recovery.stats(),
                "quarantined": core.fleet.quarantined(),
            },
        )
        journal.put(keys.gateway(core.name), encode(record), own.current)
        await asyncio.sleep(PUBLISH_AGAIN)
        with contextlib.suppress(TimeoutError):
            # `wait_for` would swallow a cancel that comes with the news
            async with asyncio.timeout(PUBLISH_EVERY - PUBLISH_AGAIN if own.id else 0.0):
                await told.wait()


async def _notify(fleet: Fleet, notify: Notifier) -> None:
    """Ready means listening: a store that is away makes a gateway wait, not fail."""
    notify.ready("waits for etcd" if not fleet.ready.is_set() else SERVING)
    await fleet.ready.wait()
    notify.status(SERVING)


def _follow_sighup(
    arguments: argparse.Namespace, core: Core, vigil: Vigil, fading: RotatingLease, notify: Notifier
) -> asyncio.Task[None]:
    """What SIGHUP takes over; nothing where there is no file to read."""
    from infctl_daemon.runtime.reload import Reloader, follow_sighup

    logger = logging.get("gateway", gateway=core.name)
    if not arguments.config:
        return follow_sighup(None, logger)
    from infctl_daemon.gateway.check_config import check

    def adopt(config: GatewayConfig) -> None:
        core.adopt_limits(config.limits)
        vigil.timeout = config.limits.probe
        fading.ttl = _kept_for(core.limits)

    def adopt_bounds(config: GatewayConfig) -> None:
        core.admission.bounds = config.admission.to_bounds()

    rules: dict[str, Any] = {
        "logLevel": lambda config: logging.set_level(config.log_level),
        "limits": adopt,
        "admission": adopt_bounds,
        "limits.leaseTtlSeconds": None,  # leases keep the length they were granted with
        "limits.resumeWindowSeconds": None,
    }
    used = check(arguments, arguments.config)
    return follow_sighup(
        Reloader(lambda: check(arguments, arguments.config), used, rules, logger, notify, SERVING), logger
    )


if __name__ == "__main__":
    sys.exit(main())
