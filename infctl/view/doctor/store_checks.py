"""`infctl doctor` checks on etcd and on certificates. No I/O."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path

from infctl.adapters.etcd_binary import QUOTA_BYTES, EtcdBinary
from infctl.ports.store import StoreStatus
from infctl.store.records.access import Identity
from infctl.view.doctor.cluster_report import Check

SLOW_MS = 100.0
TOO_SLOW_MS = 1000.0
# shares of the quota
COMPACTION_SHARE = 0.25
NO_JOURNAL = 0.6  # above it, gateways stop journalling streams
FULL = 0.8

LONG_HISTORY = 10_000  # revisions
EXPIRY_WARNING = timedelta(days=21)
EXPIRY_ERROR = timedelta(days=3)
LEAK_HINT = "upgrade etcd to at least 3.5.33, 3.6.14 or 3.7.1 (docs/operate/etcd.md)"


@dataclass(frozen=True, slots=True)
class MemberProbe:
    """The result of probing an etcd endpoint: its status and latency, or an error."""

    endpoint: str
    status: StoreStatus | None = None
    took_ms: float = 0.0
    error: str = ""


@dataclass(frozen=True, slots=True)
class CertificateExpiry:
    """A certificate's expiry. `whose` is its file or server; `ends` is None if it could not be read."""

    whose: str
    ends: datetime | None
    error: str = ""


def check_members(probes: Sequence[MemberProbe], members: int) -> Iterator[Check]:
    """Check etcd's health. `members` is the member count that etcd reports, or 0 if unknown."""
    unreachable = [probe for probe in probes if probe.status is None]
    reachable = [(probe, probe.status) for probe in probes if probe.status is not None]
    for probe in unreachable:
        yield Check(
            "etcd",
            "warn" if reachable else "bad",
            f"{probe.endpoint} is not responding: {probe.error}",
            "check that etcd is running there",
        )
    if not reachable:
        return
    slowest = max((probe for probe, _ in reachable), key=lambda probe: probe.took_ms)
    message = f"{len(reachable)} of {len(probes)} endpoints respond, the slowest in {slowest.took_ms:.0f} ms"
    if slowest.took_ms < SLOW_MS:
        yield Check("etcd", "ok", message)
    else:
        hint = "check disk and network latency; leases must be renewed every few seconds"
        is_too_slow = slowest.took_ms >= TOO_SLOW_MS
        yield Check("etcd", "bad" if is_too_slow else "warn", f"{message} ({slowest.endpoint})", hint)
    yield from _check_leader([status for _, status in reachable], members)
    if statuses := [status for _, status in reachable if status.version]:
        yield from _check_versions(statuses)
        yield from _check_space(statuses)
    else:
        hint = "upgrade etcd to its latest patch release, or let it serve /metrics on its client port"
        yield Check("space", "warn", "etcd tells only root its size, so gateways cannot guard its quota", hint)


def _check_leader(statuses: Sequence[StoreStatus], members: int) -> Iterator[Check]:
    clusters = {status.cluster_id for status in statuses}
    if len(clusters) > 1:
        hint = "remove the other cluster's endpoints from --endpoints, INFCTL_ENDPOINTS or the context"
        yield Check("leader", "bad", f"the endpoints belong to {len(clusters)} different etcd clusters", hint)
    elif not all(status.leader for status in statuses):
        hint = "etcd needs a majority: start or restore the other members (docs/operate/runbooks/etcd-member.md)"
        yield Check("leader", "bad", "etcd has no leader and rejects writes", hint)
    elif members == 1:
        hint = "three members survive the loss of one (docs/operate/etcd.md)"
        yield Check("leader", "warn", "etcd has a single member; no changes are possible while it is down", hint)
    elif members and members % 2 == 0:
        yield Check(
            "leader",
            "warn",
            f"{members} members tolerate no more failures than {members - 1}",
            "use an odd number of members",
        )
    else:
        yield Check("leader", "ok", f"{members or len(statuses)} members agree on a leader")


def _check_versions(statuses: Sequence[StoreStatus]) -> Iterator[Check]:
    versions = sorted({status.version for status in statuses})
    if len(versions) > 1:
        yield Check("etcd version", "warn", f"members run {' and '.join(versions)}", "finish the etcd upgrade")
        return
    faults = EtcdBinary(Path("etcd"), _parse_version(versions[0])).warnings
    for fault in faults:
        yield Check("etcd version", "warn", fault, "use 3.5.33 or later in production")
    if not faults:
        yield Check("etcd version", "ok", f"etcd {versions[0]}")


def list_leaking_versions(probes: Sequence[MemberProbe]) -> list[str]:
    """Return the members' versions on which whoever may read one key can watch all later ones (CVE-2026-73499)."""
    versions = {probe.status.version for probe in probes if probe.status and probe.status.version}
    return sorted(text for text in versions if _leaks_watches(_parse_version(text)))


def _leaks_watches(version: tuple[int, int, int]) -> bool:
    return version < (3, 5, 33) or (3, 6, 0) <= version < (3, 6, 14) or version == (3, 7, 0)


def describe_leak(versions: Sequence[str]) -> str:
    return f"etcd {' and '.join(versions)} lets viewers and operators watch all keys, including prompts and engine keys"


def check_roles(leaking_versions: Sequence[str], users: Sequence[str] | None) -> Iterator[Check]:
    """Check that etcd enforces the roles. `users` are the viewers and operators, or None if they cannot be listed."""
    if leaking_versions and users:
        message = f"{describe_leak(leaking_versions)}: {', '.join(users)}"
        yield Check("etcd roles", "bad", message, f"{LEAK_HINT}, or delete these users")
    elif leaking_versions and users is None:
        hint = f"{LEAK_HINT}; as etcd's root, doctor checks whether there are any"
        yield Check("etcd roles", "warn", describe_leak(leaking_versions), hint)


def _parse_version(version: str) -> tuple[int, int, int]:
    """Parse a version; unparsable parts are 0, so that no bug counts as fixed."""
    parts = [int(part) for part in version.partition("-")[0].split(".") if part.isdecimal()]
    major, minor, patch = (*parts, 0, 0, 0)[:3]
    return major, minor, patch


def _check_space(statuses: Sequence[StoreStatus]) -> Iterator[Check]:
    fullest = max(statuses, key=lambda status: status.db_size / (status.quota or QUOTA_BYTES))
    quota = fullest.quota or QUOTA_BYTES  # servers before 3.6 do not report their quota
    share = fullest.db_size / quota
    message = f"{fullest.db_size / 2**20:.0f} MiB of {quota / 2**20:.0f}{'' if fullest.quota else ' (default quota)'}"
    if share < NO_JOURNAL:
        yield Check("space", "ok", message)
        return
    share_in_use = fullest.db_size_in_use / quota
    hint = "run etcdctl defrag on one member at a time" if share_in_use < NO_JOURNAL else "raise --quota-backend-bytes"
    consequence = ": streams are no longer journalled for takeover" if share_in_use >= NO_JOURNAL else ""
    yield Check("space", "bad" if share >= FULL else "warn", f"{message}{consequence}", hint)


def check_compaction(statuses: Sequence[StoreStatus], compacted: bool, gateways: Sequence[str]) -> Check:
    """Check that history is discarded. `compacted`: it was at least once; `gateways`: those that would do it."""
    if gateways:
        return Check("compaction", "ok", f"gateway/{gateways[0]} compacts etcd when it is a quarter full")
    needs_compaction = any(
        status.db_size_in_use > COMPACTION_SHARE * (status.quota or QUOTA_BYTES) for status in statuses
    )
    if compacted and not needs_compaction:
        return Check("compaction", "ok", "etcd's history has been compacted")
    revisions = max(status.revision for status in statuses)
    if not needs_compaction and revisions < LONG_HISTORY:
        return Check("compaction", "ok", f"nothing has compacted etcd yet; it has only {revisions} revisions")
    message = "etcd is over a quarter full and no gateway compacts it" if compacted else "nothing compacts etcd"
    hint = "start etcd with --auto-compaction-retention=5m (docs/operate/etcd.md)"
    return Check("compaction", "warn", f"{message}, so it will fill up", hint)


def check_alarms(names: Sequence[str]) -> Check:
    if not names:
        return Check("alarms", "ok", "none")
    hint = "compact, defragment every member, then: etcdctl alarm disarm (docs/operate/runbooks/etcd-member.md)"
    if "CORRUPT" in names:
        hint = "stop the corrupt member and add it to the cluster again"
    return Check("alarms", "bad", f"etcd has raised {', '.join(sorted(set(names)))}", hint)


def check_certificates(probes: Sequence[CertificateExpiry], now: datetime) -> Iterator[Check]:
    expiries = []
    for probe in probes:
        if probe.ends is None:
            yield Check("certificates", "warn", f"{probe.whose}: {probe.error}")
        elif probe.ends - now > EXPIRY_WARNING:
            expiries.append(probe.ends)
        else:
            remaining = probe.ends - now
            expiry = f"{'expired' if remaining < timedelta() else 'expires'} at {probe.ends:%Y-%m-%d %H:%M} UTC"
            hint = "see journalctl -u infctl-cluster there, run infctl login for your own, or replace the file"
            yield Check("certificates", "bad" if remaining < EXPIRY_ERROR else "warn", f"{probe.whose} {expiry}", hint)
    if expiries:
        yield Check("certificates", "ok", f"{len(expiries)} valid, the first to expire on {min(expiries):%Y-%m-%d}")


def check_snapshots(identities: Sequence[Identity]) -> Iterator[Check]:
    for host in identities:
        if host.report and host.report.snapshot_problem:
            yield Check("snapshots", "warn", f"{host.subject}: {host.report.snapshot_problem}")
