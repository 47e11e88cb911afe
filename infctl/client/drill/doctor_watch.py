"""Runs `infctl doctor` before, during and after a drill. What it must say is in `domain.drill.diagnosis`."""

import asyncio
import re
import time

from infctl.client.diagnose.cluster_doctor import examine_cluster
from infctl.client.drill.target import DrillTarget
from infctl.client.state.read import read_prefixes
from infctl.domain.drill.diagnosis import expect_finding, find_new
from infctl.domain.drill.plan import Hit

POLL_S = 0.5  # the shortest findings last about two seconds
CLEAN_S = 90.0  # gateways count a group's failed requests for a minute


class DoctorWatch:
    """It reads the whole cluster each time, so it runs only while a fault has not been named."""

    def __init__(self, target: DrillTarget) -> None:
        self._target = target
        self._before: list[str] = []
        self._searches: dict[Hit, asyncio.Task[str]] = {}

    async def start(self) -> None:
        self._before = await self._examine()

    def expect(self, hit: Hit) -> None:
        if pattern := expect_finding(hit):
            self._searches[hit] = asyncio.create_task(self._search(pattern))

    async def wait_until_named(self, hit: Hit, seconds: float) -> str:
        """Return the finding that has named the fault, or ""."""
        if (search := self._searches.get(hit)) is None:
            return ""
        await asyncio.wait([search], timeout=seconds)
        return search.result() if search.done() else ""

    async def wait_until_clean(self) -> tuple[str, ...]:
        """Return the warnings and failures that are new and did not pass. Raises StoreError."""
        deadline = time.monotonic() + CLEAN_S
        while True:
            findings = [line for line in await self._examine() if not line.startswith("ok ")]
            new = find_new(self._before, findings, await self._read_scope())
            if not new or time.monotonic() > deadline:
                return new
            await asyncio.sleep(2 * POLL_S)

    async def stop(self) -> None:
        for search in self._searches.values():
            search.cancel()
        await asyncio.gather(*self._searches.values(), return_exceptions=True)

    async def _search(self, pattern: str) -> str:
        while True:
            await asyncio.sleep(POLL_S)
            for line in await self._examine():
                if re.search(pattern, line):
                    return line

    async def _examine(self) -> list[str]:
        diagnosis = await examine_cluster(self._target.connection)
        return [f"{check.answer} {check.check}: {check.message}" for check in diagnosis.checks]

    async def _read_scope(self) -> set[str] | None:
        """Return what the drill may have touched in a live cluster, where other things break meanwhile."""
        target = self._target
        if target.cluster is not None:
            return None
        groups = (await read_prefixes(target.store, target.keys, ("groups",))).groups.values()
        scope = {f"pool/{target.pool}", *(f"group/{group.name}" for group in groups if group.pool == target.pool)}
        return scope | {hit.order.target for hit in self._searches if hit.order}
