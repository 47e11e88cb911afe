"""Lifts the load limits that a drill has caused. Gateways cannot tell its kills from crashes under load (ADR 29)."""

from __future__ import annotations

from collections.abc import Collection

from infctl.client.drill.target import DrillTarget
from infctl.client.ops.delete import delete_verdict
from infctl.client.state.read import read_prefixes
from infctl.store.records.poison import LoadLimitRecord


async def read_load_limits(target: DrillTarget) -> dict[str, LoadLimitRecord]:
    """Raises StoreError."""
    # after another prefix, `read_prefixes` allows for roles that may not read verdicts
    snapshot = await read_prefixes(target.store, target.keys, ("pools", "verdicts"))
    return snapshot.load_limits


async def lift_load_limits(target: DrillTarget, initial_limits: Collection[str], killed: Collection[str]) -> list[str]:
    """Delete the new limits whose last crash was of a `killed` launch, and return their names. Raises InfctlError."""
    lifted = []
    for name, limit in (await read_load_limits(target)).items():
        if name not in initial_limits and limit.launches and limit.launches[-1] in killed:
            await delete_verdict(target.store, target.keys, target.keys.load_limits + name, reason=target.reason)
            lifted.append(name)
    return lifted
