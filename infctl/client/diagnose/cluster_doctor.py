"""Gathers the data for `infctl doctor`: etcd, clocks, leases, certificates and stale keys.

It is read-only. Every probe has its own timeout, and a failed probe is reported or skipped.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Awaitable, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import TypeVar
from urllib.parse import urlsplit

import httpx

from infctl import __version__
from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd.admin import EtcdAdmin
from infctl.adapters.etcd.tls import validity
from infctl.client.cluster_store import ClusterStore
from infctl.client.connect import ClusterTarget
from infctl.client.state.read import read_available
from infctl.config.security.tls_files import check_files
from infctl.domain.errors import Compacted, StoreDenied, StoreError
from infctl.ports.login import PasswordLogin
from infctl.ports.tls import TlsFiles
from infctl.store.gateway_workers import group_workers, merge_workers
from infctl.store.keys import Keys
from infctl.store.stamp import now_ms
from infctl.view.doctor import request_store_checks
from infctl.view.doctor import state_checks as state
from infctl.view.doctor import store_checks as store_side
from infctl.view.doctor.cluster_report import Check
from infctl.view.state.snapshot import Snapshot

TIMEOUT = 3.0
CONCURRENCY = 32
_PREFIXES = ("nodes", "pools", "groups", "endpoints", "gateways", "streams", "intents")

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class ClusterDiagnosis:
    """`answers`: at least one etcd member responded."""

    checks: list[Check]
    answers: bool = True


async def examine_cluster(place: ClusterTarget) -> ClusterDiagnosis:
    """Run every possible check, in a fixed order. Raises ConfigError for unusable certificates."""
    files = check_files(place.tls, place.origin)
    looks = await asyncio.gather(*(_member(endpoint, files, place.login) for endpoint in place.endpoints))
    statuses = [look.status for look in looks if look.status is not None]
    if not statuses or not all(status.leader for status in statuses):
        checks = [*store_side.check_members(looks, 0), *await _certificates(place, files, Snapshot())]
        return ClusterDiagnosis(checks, bool(statuses))
    endpoints = [look.endpoint for look in looks if look.status is not None]
    store = ClusterStore(endpoints, Keys(place.cluster), tls=files, login=place.login)
    try:
        return ClusterDiagnosis(await _examine(place, files, looks, store))
    finally:
        await store.close()


async def _examine(
    place: ClusterTarget, files: TlsFiles | None, looks: list[store_side.MemberProbe], store: ClusterStore
) -> list[Check]:
    admin = EtcdAdmin(store)
    keys = Keys(place.cluster)
    try:
        members = len(await admin.members(timeout=TIMEOUT))
        alarms = [store_side.check_alarms([alarm.name for alarm in await admin.alarms(timeout=TIMEOUT)])]
    except StoreDenied:  # a few releases reserve both calls for root
        members = 0
        alarms = [Check("alarms", "warn", "this etcd release shows them only to root", "upgrade etcd")]
    except StoreError as error:
        members = 0
        alarms = [Check("alarms", "warn", f"cannot be queried: {error.message}", error.hint)]
    checks = [*store_side.check_members(looks, members), *alarms]
    try:
        s = await read_available(store, keys, _PREFIXES)
        leases, unleased = await _leases(store, keys)
        compacted = await _compacted(store, keys)
    except StoreError as error:
        return [*checks, Check("state", "bad", f"the cluster's keys cannot be read: {error.message}", error.hint)]
    clocks = [*state.gateway_clocks(s, now_ms()), *await _node_clocks(s, files)]
    compacting = [name for name, gateway in merge_workers(s.gateways).items() if gateway.stats.get("compacts")]
    return [
        *checks,
        store_side.check_compaction([look.status for look in looks if look.status], compacted, compacting),
        *await _check_request_store(store),
        *request_store_checks.check_gateways(s),
        *await _certificates(place, files, s),
        *state.check_clocks(clocks, len(group_workers(s.gateways)) + len(s.node_leases)),
        *state.check_leases(leases),
        *state.check_timers(s),
        state.check_versions(s, __version__),
        *state.check_plugin(s),
        *state.check_kv_stores(s),
        *state.check_pools(s),
        *state.check_stale(s, unleased, now_ms()),
        *state.check_orphans(s),
    ]


async def _check_request_store(store: ClusterStore) -> list[Check]:
    try:
        if (valkey := await store.request_store.find()) is None:
            return []
        primaries = await valkey.list_primaries(timeout=TIMEOUT)
    except StoreError as error:
        return [Check(request_store_checks.NAME, "bad", error.message, error.hint)]
    return request_store_checks.check_primaries(store.request_store.url, primaries)


async def _compacted(store: EtcdStore, keys: Keys) -> bool:
    try:
        await store.range(keys.format, revision=1, timeout=TIMEOUT)
    except Compacted:
        return True
    return False


async def _member(endpoint: str, files: TlsFiles | None, login: PasswordLogin | None) -> store_side.MemberProbe:
    """Probe a member, timing the second request so that connection setup is excluded."""
    store = EtcdStore([endpoint], tls=files, login=login)
    try:
        status = await store.status(timeout=TIMEOUT)
        began = time.monotonic()
        if status.leader:
            await store.txn([], [], timeout=TIMEOUT)
        return store_side.MemberProbe(endpoint, status, (time.monotonic() - began) * 1000.0)
    except StoreError as error:
        return store_side.MemberProbe(endpoint, error=error.message)
    finally:
        await store.close()


async def _leases(store: EtcdStore, keys: Keys) -> tuple[list[state.LeaseSample], list[str]]:
    """Return the leases of nodes and gateways, and the keys that lack a required lease."""
    admin = EtcdAdmin(store)
    unleased = []
    asked = []
    for prefix in (keys.nodes, keys.gateways, keys.endpoints):
        for kv in (await store.range(prefix, keys_only=True)).kvs:
            kind, name, *rest = keys.parts(kv.key)
            if kind == "nodes" and rest != ["lease"]:
                continue
            if not kv.lease:
                unleased.append(kv.key)
            elif kind != "endpoints":  # endpoints share their node's lease
                asked.append((f"{kind.removesuffix('s')}/{name}", kv.lease))

    async def sample(whose: str, lease: int) -> state.LeaseSample | None:
        try:
            return state.LeaseSample(whose, *await admin.lease(lease, timeout=TIMEOUT))
        except StoreError:  # expired meanwhile, or access denied
            return None

    found = await _gather_bounded(sample(whose, lease) for whose, lease in asked)
    return [one for one in found if one is not None], unleased


async def _node_clocks(s: Snapshot, files: TlsFiles | None) -> list[state.ClockSample]:
    """Measure each reachable daemon's clock skew from the Date header of its read API."""
    async with httpx.AsyncClient(verify=_trusting(files), trust_env=False, timeout=TIMEOUT) as http:

        async def sample(node: str, url: str) -> state.ClockSample | None:
            began = time.time()
            at = time.monotonic()
            try:
                answer = await http.get(f"{url}/health")
                told = parsedate_to_datetime(answer.headers["date"]).timestamp() + 0.5
            except (httpx.HTTPError, httpx.InvalidURL, OSError, KeyError, ValueError, TypeError):
                return None
            took = time.monotonic() - at
            if answer.headers.get("x-infctl-node") != node:
                return None
            return state.ClockSample(f"node/{node}", told - (began + took / 2), 0.5 + took / 2)

        addresses = [(name, lease.address) for name, lease in s.node_leases.items() if lease.address]
        found = await _gather_bounded(sample(name, at if "://" in at else f"http://{at}") for name, at in addresses)
    return [one for one in found if one is not None]


async def _certificates(place: ClusterTarget, files: TlsFiles | None, s: Snapshot) -> list[Check]:
    """Check the local certificates and those served by etcd, gateways and daemons."""
    looks = [_own(path) for path in (files.ca, files.cert) if path] if files else []
    urls = [(f"etcd {one}", one if "://" in one else f"https://{one}") for one in place.endpoints if files]
    urls += [(f"gateway/{name}", gateway.url) for name, gateway in merge_workers(s.gateways).items()]
    urls += [(f"node/{name}", lease.address) for name, lease in s.node_leases.items()]
    context = _trusting(files)
    served = await _gather_bounded(_served(whose, url, context) for whose, url in urls if url.startswith("https://"))
    now = datetime.now(UTC)
    return [*store_side.check_certificates([*looks, *(one for one in served if one is not None)], now)]


def _own(path: Path) -> store_side.CertificateExpiry:
    try:
        return store_side.CertificateExpiry(str(path), validity(path.read_text())[1])
    except (OSError, ValueError) as error:
        return store_side.CertificateExpiry(str(path), None, f"cannot be read: {error}")


async def _served(whose: str, url: str, context: ssl.SSLContext) -> store_side.CertificateExpiry | None:
    """Fetch a server's certificate; None if it is unreachable, which other checks report."""
    place = urlsplit(url)
    try:
        async with asyncio.timeout(TIMEOUT):
            _, writer = await asyncio.open_connection(place.hostname, place.port or 443, ssl=context)
        shown = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.close()
        return store_side.CertificateExpiry(whose, validity(ssl.DER_cert_to_PEM_cert(shown))[1])
    except (OSError, ValueError):  # a TimeoutError is an OSError
        return None


def _trusting(files: TlsFiles | None) -> ssl.SSLContext:
    """Return a context that skips verification, so that probes can also inspect expired certificates."""
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if files and files.cert and files.key:
        context.load_cert_chain(files.cert, files.key)
    return context


async def _gather_bounded(looks: Iterable[Awaitable[T]]) -> list[T]:
    """Await all probes with bounded concurrency."""
    gate = asyncio.Semaphore(CONCURRENCY)

    async def one(look: Awaitable[T]) -> T:
        async with gate:
            return await look

    return list(await asyncio.gather(*(one(look) for look in looks)))
