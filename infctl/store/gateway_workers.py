"""Shows the workers of a gateway, each of which has its own record and status, as one gateway (ADR 21)."""

from collections.abc import Iterable, Mapping
from typing import Any

from msgspec.structs import replace

from infctl.store.records.gateways import GatewayRecord

# of these, and of times in milliseconds, the highest counts; other numbers are summed
_NOT_SUMMED = frozenset({"gateways", "snapshot_revision", "resting"})


def group_workers(records: Mapping[str, GatewayRecord]) -> dict[str, list[GatewayRecord]]:
    """Return the records of each gateway's processes."""
    gateways: dict[str, list[GatewayRecord]] = {}
    for name, record in sorted(records.items()):
        gateways.setdefault(record.worker_of or name, []).append(record)
    return gateways


def merge_workers(records: Mapping[str, GatewayRecord]) -> dict[str, GatewayRecord]:
    """Return one record for each gateway, for display. Load by launch, model or key must be read from `records`."""
    return {
        name: replace(
            workers[0],
            gateway=name,
            streams=sum(worker.streams for worker in workers),
            queued=sum(worker.queued for worker in workers),
            replaced_by=min(worker.replaced_by for worker in workers),
            snapshot_revision=min(worker.snapshot_revision for worker in workers),
            snapshot_age_ms=max(worker.snapshot_age_ms for worker in workers),
            started_at=min(worker.started_at for worker in workers),
            updated_at=min(worker.updated_at for worker in workers),
            stats=merge_stats(worker.stats for worker in workers),
        )
        for name, workers in group_workers(records).items()
    }


def merge_stats(documents: Iterable[Mapping[str, Any] | None], *, is_summed: bool = True) -> dict[str, Any]:
    """Combine the workers' versions of a status document."""
    merged: dict[str, Any] = {}
    for document in documents:
        for key, value in (document or {}).items():
            is_count = is_summed and key not in _NOT_SUMMED and not key.endswith("_ms")
            match merged.get(key), value:
                case dict(before), dict():
                    merged[key] = merge_stats([before, value], is_summed=is_count)
                case list(before), list() if key == "routable":
                    merged[key] = sorted(set(before) & set(value))
                case list(before), list():
                    merged[key] = before + [entry for entry in value if entry not in before]
                case bool(before), bool() if key == "request_store_available":
                    merged[key] = before and value
                case bool(before), bool():
                    merged[key] = before or value
                case int(before) | float(before), int() | float():
                    merged[key] = before + value if is_count else max(before, value)
                case None | "" | "ok", _:
                    merged[key] = value
    return merged
