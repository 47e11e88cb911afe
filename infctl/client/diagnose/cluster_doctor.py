"""Gathers the data for `infctl doctor`: the cluster's records, its stores, clocks, leases and certificates.

It is read-only. Every probe has its own timeout, and a failed probe is reported or skipped.
"""

import asyncio
import ssl
import time
from collections.abc import Awaitable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from pathlib import Path
from urllib.parse import urlsplit

import httpx

from infctl import __version__
from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd.admin import EtcdAdmin
from infctl.adapters.etcd.auth import EtcdAuth
from infctl.adapters.etcd.tls import validity
from infctl.client.cluster_store import ClusterStore
from infctl.client.connect import ClusterTarget
from infctl.client.local.processes import boot_id
from infctl.client.ops.identities import list_identities
from infctl.client.state.read import read_available
from infctl.config.host_address import is_loopback
from infctl.config.security.tls_files import check_files
from infctl.domain.errors import Compacted, Conflict, RequestStoreUnavailable, StoreDenied, StoreError, StoreUnavailable
from infctl.ports.login import PasswordLogin
from infctl.ports.tls import TlsFiles
from infctl.store.gateway_workers import group_workers, merge_workers
from infctl.store.keys import Keys
from infctl.store.records.access import Identity
from infctl.store.roles import LIMITED_ROLES, role_name
from infctl.store.stamp import now_ms
from infctl.view.doctor import component_checks, request_store_checks, serving_checks
from infctl.view.doctor import state_checks as state
from infctl.view.doctor import store_checks as store_side
from infctl.view.doctor.cluster_report import Check, worst
from infctl.view.doctor.settings_checks import check_settings
from infctl.view.state.snapshot import Snapshot

PROBE_TIMEOUT_S = 3.0
# A frozen Valkey shard can cost 2.5 s twice before it is named: when asked for the slots, and then for its status.
REQUEST_STORE_TIMEOUT_S = 8.0
CONCURRENCY = 32
_PREFIXES = ("nodes", "pools", "groups", "endpoints", "faults", "gateways", "intents", "verdicts")


@dataclass(frozen=True, slots=True)
class ClusterDiagnosis:
    """`is_reachable`: at least one etcd member responded."""

    checks: list[Check]
    is_reachable: bool = True


async def examine_cluster(cluster_target: ClusterTarget) -> ClusterDiagnosis:
    """Run every possible check, in a fixed order. Raises ConfigError for unusable certificates."""
    files = check_files(cluster_target.tls, cluster_target.origin)
    probes = await asyncio.gather(
        *(probe_member(endpoint, files, cluster_target.login) for endpoint in cluster_target.endpoints)
    )
    statuses = [probe.status for probe in probes if probe.status is not None]
    if not statuses or not all(status.leader for status in statuses):
        checks = [*store_side.check_members(probes, 0), *await _check_certificates(cluster_target, files, Snapshot())]
        return ClusterDiagnosis(checks, bool(statuses))
    endpoints = [probe.endpoint for probe in probes if probe.status is not None]
    async with ClusterStore(endpoints, Keys(cluster_target.cluster), tls=files, login=cluster_target.login) as store:
        return ClusterDiagnosis(await _examine(cluster_target, files, probes, store))


async def _examine(
    cluster_target: ClusterTarget, files: TlsFiles | None, probes: list[store_side.MemberProbe], store: ClusterStore
) -> list[Check]:
    admin = EtcdAdmin(store)
    keys = Keys(cluster_target.cluster)
    try:
        members = len(await admin.members(timeout=PROBE_TIMEOUT_S))
        alarms = [store_side.check_alarms([alarm.name for alarm in await admin.alarms(timeout=PROBE_TIMEOUT_S)])]
    except StoreDenied:  # a few releases reserve both calls for root
        members = 0
        alarms = [Check("alarms", "warn", "this etcd release shows them only to root", "upgrade etcd")]
    except StoreError as error:
        members = 0
        alarms = [Check("alarms", "warn", f"cannot be queried: {error.message}", error.hint)]
    checks = [*store_side.check_members(probes, members), *alarms]
    request_store = await _check_request_store(store)
    has_streams = worst(request_store) != "bad"  # or reading them would wait for another timeout
    try:
        snapshot = await read_available(store, keys, (*_PREFIXES, "streams") if has_streams else _PREFIXES)
        leases, unleased = await _sample_leases(store, keys)
        compacted = await _is_compacted(store, keys)
        identities = await list_identities(store, keys)
        leaking_versions = store_side.list_leaking_versions(probes)
        limited_users = await _list_limited_users(store, keys, identities) if leaking_versions else []
    except StoreError as error:
        return [*checks, Check("state", "bad", f"the cluster's keys cannot be read: {error.message}", error.hint)]
    if snapshot.streams_error:
        request_store = [Check(request_store_checks.NAME, "bad", snapshot.streams_error, RequestStoreUnavailable.hint)]
    read_at_ms = now_ms()
    clocks = list(state.gateway_clocks(snapshot, read_at_ms))
    node_clocks, refusing = await _probe_daemons(snapshot, files)
    clocks += node_clocks
    compacting = [name for name, gateway in merge_workers(snapshot.gateways).items() if gateway.stats.get("compacts")]
    return [
        *serving_checks.check_serving(snapshot),
        *component_checks.check_restore(snapshot),
        *serving_checks.check_verdicts(snapshot),
        *component_checks.check_nodes(snapshot, refusing),
        *component_checks.check_gateways(snapshot),
        *state.check_silent_gateways(snapshot, leases, read_at_ms),
        *component_checks.check_operations(snapshot, now_ms()),
        *serving_checks.list_faults(snapshot, now_ms()),
        *checks,
        *store_side.check_roles(leaking_versions, limited_users),
        store_side.check_compaction([probe.status for probe in probes if probe.status], compacted, compacting),
        *request_store,
        *request_store_checks.check_gateways(snapshot),
        *await _check_certificates(cluster_target, files, snapshot, identities),
        *store_side.check_snapshots(identities),
        *check_settings(identities),
        *state.check_clocks(clocks, len(group_workers(snapshot.gateways)) + len(snapshot.node_leases)),
        *state.check_leases(leases),
        *state.check_timers(snapshot),
        state.check_versions(snapshot, __version__, identities),
        *state.check_plugin(snapshot),
        *state.check_kv_stores(snapshot),
        *state.check_pools(snapshot),
        *state.check_stale(snapshot, unleased, now_ms()),
        *state.check_orphans(snapshot),
    ]


async def _list_limited_users(store: EtcdStore, keys: Keys, identities: list[Identity]) -> list[str] | None:
    """Return the viewers and operators, or None if only etcd's root could tell. Raises StoreError."""
    if identities:
        return [identity.subject for identity in identities if identity.kind in LIMITED_ROLES]
    auth = EtcdAuth(store)
    roles = {role_name(keys, role) for role in LIMITED_ROLES}
    with suppress(StoreDenied):
        return [user for user in sorted(await auth.users()) if roles & await auth.roles_of(user)]
    try:
        await store.range(keys.secrets, keys_only=True)  # all other roles may
    except StoreDenied:
        return ["you"]
    return None


async def require_safe_roles(cluster_target: ClusterTarget, roles: Iterable[str]) -> None:
    """Raise InfctlError if etcd would let someone with one of these roles read more than it allows."""
    if not any(role in LIMITED_ROLES for role in roles):
        return
    files = check_files(cluster_target.tls, cluster_target.origin)
    probes = await asyncio.gather(
        *(probe_member(endpoint, files, cluster_target.login) for endpoint in cluster_target.endpoints)
    )
    if not any(probe.status for probe in probes):
        raise StoreUnavailable(f"cannot read etcd's version: {probes[0].error}")
    if versions := store_side.list_leaking_versions(probes):
        hint = f"{store_side.LEAK_HINT}, or accept that with --allow-unsafe-etcd"
        raise Conflict(store_side.describe_leak(versions), reason="UnsafeEtcd", hint=hint)


async def _check_request_store(store: ClusterStore) -> list[Check]:
    try:
        if (valkey := await store.request_store.find()) is None:
            return []
        primaries = await valkey.list_primaries(timeout=REQUEST_STORE_TIMEOUT_S)
    except StoreError as error:
        return [Check(request_store_checks.NAME, "bad", error.message, error.hint)]
    return request_store_checks.check_primaries(store.request_store.url, primaries)


async def _is_compacted(store: EtcdStore, keys: Keys) -> bool:
    try:
        await store.range(keys.format, revision=1, timeout=PROBE_TIMEOUT_S)
    except Compacted:
        return True
    return False


async def probe_member(endpoint: str, files: TlsFiles | None, login: PasswordLogin | None) -> store_side.MemberProbe:
    """Probe a member, timing the second request so that connection setup is excluded."""
    store = EtcdStore([endpoint], tls=files, login=login)
    try:
        status = await store.status(timeout=PROBE_TIMEOUT_S)
        began = time.monotonic()
        if status.leader:
            await store.txn([], [], timeout=PROBE_TIMEOUT_S)
        return store_side.MemberProbe(endpoint, status, (time.monotonic() - began) * 1000.0)
    except StoreError as error:
        return store_side.MemberProbe(endpoint, error=error.message)
    finally:
        await store.close()


async def _sample_leases(store: EtcdStore, keys: Keys) -> tuple[list[state.LeaseSample], list[str]]:
    """Return the leases of nodes and gateways, and the keys that lack a required lease."""
    admin = EtcdAdmin(store)
    unleased = []
    leases = []
    for prefix in (keys.nodes, keys.gateways, keys.endpoints):
        for kv in (await store.range(prefix, keys_only=True)).kvs:
            kind, name, *rest = keys.parts(kv.key)
            if kind == "nodes" and rest != ["lease"]:
                continue
            if not kv.lease:
                unleased.append(kv.key)
            elif kind != "endpoints":  # endpoints share their node's lease
                leases.append((f"{kind.removesuffix('s')}/{name}", kv.lease))

    async def sample(owner: str, lease: int) -> state.LeaseSample | None:
        try:
            return state.LeaseSample(owner, *await admin.lease(lease, timeout=PROBE_TIMEOUT_S))
        except StoreError:  # expired meanwhile, or access denied
            return None

    samples = await _gather_bounded(sample(owner, lease) for owner, lease in leases)
    return [lease_sample for lease_sample in samples if lease_sample is not None], unleased


async def _probe_daemons(snapshot: Snapshot, files: TlsFiles | None) -> tuple[list[state.ClockSample], list[str]]:
    """Return each reachable daemon's clock skew, from its Date header, and the nodes that refuse the connection.

    A daemon that is merely silent may be behind a firewall, so only its lease can tell.
    """
    refusing = []
    async with httpx.AsyncClient(
        verify=_unverified_tls_context(files), trust_env=False, timeout=PROBE_TIMEOUT_S
    ) as http:

        async def sample(node: str, url: str) -> state.ClockSample | None:
            began = time.time()
            began_monotonic = time.monotonic()
            try:
                response = await http.get(f"{url}/health")
                daemon_time = parsedate_to_datetime(response.headers["date"]).timestamp() + 0.5
            except (httpx.HTTPError, httpx.InvalidURL, OSError, KeyError, ValueError, TypeError) as error:
                if _is_refusal(error) and _reaches_host(url, snapshot.node_leases[node].boot_id):
                    refusing.append(node)
                return None
            round_trip = time.monotonic() - began_monotonic
            if response.headers.get("x-infctl-node") != node:
                return None
            return state.ClockSample(f"node/{node}", daemon_time - (began + round_trip / 2), 0.5 + round_trip / 2)

        addresses = [(name, lease.address) for name, lease in snapshot.node_leases.items() if lease.address]
        samples = await _gather_bounded(
            sample(name, url if "://" in url else f"http://{url}") for name, url in addresses
        )
    return [clock for clock in samples if clock is not None], sorted(refusing)


def _is_refusal(error: BaseException | None) -> bool:
    while error is not None and not isinstance(error, ConnectionRefusedError):
        error = error.__cause__ or error.__context__
    return error is not None


def _reaches_host(url: str, host_boot_id: str) -> bool:
    """Return False for the loopback address of another machine."""
    return not is_loopback(urlsplit(url).hostname or "") or host_boot_id == boot_id()


async def _check_certificates(
    cluster_target: ClusterTarget, files: TlsFiles | None, snapshot: Snapshot, identities: Iterable[Identity] = ()
) -> list[Check]:
    """Check the local certificates, those that hosts report, and those that each listener serves."""
    local = [_read_expiry(path) for path in (files.ca, files.cert) if path] if files else []
    for host in identities:
        if host.report and host.report.certificates:
            ends = datetime.fromtimestamp(min(host.report.certificates.values()), UTC)
            local.append(store_side.CertificateExpiry(f"a certificate on {host.subject}", ends))
    urls = [
        (f"etcd {endpoint}", endpoint if "://" in endpoint else f"https://{endpoint}")
        for endpoint in cluster_target.endpoints
        if files
    ]
    urls += [(f"gateway/{name}", gateway.url) for name, gateway in merge_workers(snapshot.gateways).items()]
    for name, gateway in merge_workers(snapshot.gateways).items():
        urls.append((f"the admin port of gateway/{name}", str(gateway.stats.get("admin", ""))))
        urls.append((f"the peer port of gateway/{name}", gateway.peer))
    urls += [(f"group/{name}", endpoint.url) for name, endpoint in snapshot.endpoints.items()]
    urls += [(f"node/{name}", lease.address) for name, lease in snapshot.node_leases.items()]
    context = _unverified_tls_context(files)
    served = await _gather_bounded(
        _fetch_expiry(owner, url, context) for owner, url in urls if url.startswith("https://")
    )
    now = datetime.now(UTC)
    return [*store_side.check_certificates([*local, *(expiry for expiry in served if expiry is not None)], now)]


def _read_expiry(path: Path) -> store_side.CertificateExpiry:
    try:
        return store_side.CertificateExpiry(str(path), validity(path.read_text())[1])
    except (OSError, ValueError) as error:
        return store_side.CertificateExpiry(str(path), None, f"cannot be read: {error}")


async def _fetch_expiry(owner: str, url: str, context: ssl.SSLContext) -> store_side.CertificateExpiry | None:
    """Fetch a server's certificate; None if it is unreachable, which other checks report."""
    url_parts = urlsplit(url)
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            _, writer = await asyncio.open_connection(url_parts.hostname, url_parts.port or 443, ssl=context)
        certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.close()
        return store_side.CertificateExpiry(owner, validity(ssl.DER_cert_to_PEM_cert(certificate))[1])
    except OSError, ValueError:  # a TimeoutError is an OSError
        return None


def _unverified_tls_context(files: TlsFiles | None) -> ssl.SSLContext:
    """Return a context that skips verification, so that probes can also inspect expired certificates."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if files and files.cert and files.key:
        context.load_cert_chain(files.cert, files.key)
    return context


async def _gather_bounded[T](probes: Iterable[Awaitable[T]]) -> list[T]:
    """Await all probes with bounded concurrency."""
    semaphore = asyncio.Semaphore(CONCURRENCY)

    async def run_probe(probe: Awaitable[T]) -> T:
        async with semaphore:
            return await probe

    return list(await asyncio.gather(*(run_probe(probe) for probe in probes)))
