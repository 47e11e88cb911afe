"""The doctor's checks of a request store on Valkey or Redis."""

from collections.abc import Iterator, Sequence

from infctl.ports.request_store import PrimaryStatus
from infctl.view.doctor.cluster_report import Check
from infctl.view.doctor.store_checks import FULL, NO_JOURNAL
from infctl.view.state.snapshot import Snapshot

NAME = "request-store"
MIN_VERSION = 7
NEARLY_FULL = 0.9 * NO_JOURNAL  # gateways keep a full store just below their limit


def check_primaries(url: str, primaries: Sequence[PrimaryStatus]) -> list[Check]:
    problems = {check.message: check for primary in primaries for check in _find_problems(url, primary)}
    if problems:
        return list(problems.values())
    used = max(primary.used_bytes / primary.max_bytes for primary in primaries)
    return [Check(NAME, "ok", f"{url}: version {primaries[0].version}, noeviction, {used:.0%} of maxmemory in use")]


def _find_problems(url: str, primary: PrimaryStatus) -> Iterator[Check]:
    major = primary.version.partition(".")[0]
    if major.isdecimal() and int(major) < MIN_VERSION:
        yield Check(NAME, "bad", f"{url} runs version {primary.version}", f"use Valkey or Redis {MIN_VERSION} or newer")
    if primary.is_replica:
        yield Check(NAME, "bad", f"{url} is a replica, which takes no writes", "name the primary, or use Sentinel")
    if primary.eviction_policy != "noeviction":
        message = f"{url} has the eviction policy {primary.eviction_policy}, so it may drop data of running requests"
        yield Check(NAME, "bad", message, "set maxmemory-policy noeviction")
    if not primary.max_bytes:
        yield Check(NAME, "warn", f"{url} has no memory limit", "set maxmemory")
    elif (used := primary.used_bytes / primary.max_bytes) > NEARLY_FULL:
        message = f"{url} uses {used:.0%} of maxmemory; at {NO_JOURNAL:.0%}, new streams are not journalled"
        yield Check(NAME, "bad" if used >= FULL else "warn", message, "raise maxmemory")


def check_gateways(snapshot: Snapshot) -> Iterator[Check]:
    """Check that all gateways use the same store, and can write to it."""
    urls = {str(gateway.stats.get("request_store") or "etcd") for gateway in snapshot.gateways.values()}
    if len(urls) > 1:
        message = f"gateways keep request data in different stores: {', '.join(sorted(urls))}"
        yield Check(NAME, "warn", message, "give every gateway the same requestStore.url")
    for name, gateway in sorted(snapshot.gateways.items()):
        if gateway.stats.get("request_store") and not gateway.stats.get("request_store_available"):
            yield Check(NAME, "bad", f"gateway/{name} cannot write to the request store", "its log has the reason")
