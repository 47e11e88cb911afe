"""Whether a cancel reached the engine, by the engine's own count, and how long that took.

Kept true: one look-out for each launch, however many cancels; it ends when the engine has no more than all gateways
claim, when the launch is over, or a bounded time after the last cancel; nothing of it runs while nothing is cancelled.
"""

from __future__ import annotations

import asyncio

import structlog

from infctl.domain.errors import StoreError
from infctl.domain.idle_check import ALARM_AFTER, KEPT, Excess, Times, fresh
from infctl.ports.store import Store
from infctl.store.codec import BadRecord, decode
from infctl.store.keys import Keys
from infctl.store.records import GatewayRecord
from infctl_daemon.gateway.catalogue import CANCEL_TO_IDLE, WASTED
from infctl_daemon.gateway.core import Core

log = structlog.get_logger()
EVERY = 0.1
ASK = 1.0
LOOKS_FOR = 4 * ALARM_AFTER


class IdleCheck:
    """`aborted` whenever an attempt was ended on a launch. `times`: cancel to idle; `orphans`: alarms given."""

    def __init__(self, core: Core, store: Store, keys: Keys) -> None:
        self._core = core
        self._store = store
        self._keys = keys
        self._since: dict[str, list[float]] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self.times = Times()
        self.orphans = 0
        core.engines.on_abort = self.aborted

    def stats(self) -> dict[str, float]:
        return {**self.times.summary(), "orphan_alarms": self.orphans, "open": sum(map(len, self._since.values()))}

    def aborted(self, launch: str) -> None:
        """An engine was told to forget something."""
        times = self._since.setdefault(launch, [])
        if len(times) < KEPT:
            times.append(self._core.now())
        if launch not in self._tasks:
            task = asyncio.get_running_loop().create_task(self._look(launch), name=f"idle check {launch}")
            self._tasks[launch] = task
            task.add_done_callback(lambda _: self._tasks.pop(launch, None))

    async def forgotten(self, launch: str, patience: float) -> bool:
        """Whether the engine is rid of all that was aborted until now, by its own count, within so many seconds."""
        asked = self._core.now()
        while (times := self._since.get(launch)) and times[0] <= asked:
            if self._core.now() - asked > patience:
                return False
            await asyncio.sleep(EVERY)
        return True

    async def _look(self, launch: str) -> None:
        core, excess = self._core, Excess()
        stamps: tuple[float, ...] = ()  # of the first answer after the cancels that are timed, `timed` of them
        timed = 0
        try:
            while self._since.get(launch) and core.fleet.record(launch) and core.fleet.faulted(launch) is None:
                if core.now() - self._since[launch][-1] > LOOKS_FOR:
                    return
                known = len(self._since[launch])
                told = await self._count(launch)
                if told is not None:
                    requests, written = told
                    claimed = core.fleet.load.get(launch, 0)
                    if requests > claimed:
                        claimed += await self._others(launch)
                    if fresh(stamps, written) and requests <= claimed:
                        now, step = core.now(), core.tempo.step(launch)
                        for since in self._since[launch][:timed]:
                            self.times.add(now - since)
                            core.chronicle.book.add(CANCEL_TO_IDLE, now - since)
                            if step:
                                core.chronicle.book.count(WASTED, by=int((now - since) / step))
                        del self._since[launch][:timed]
                        stamps = ()
                    if not stamps:
                        stamps, timed = written, known
                    excess, alarm = excess.step(requests, claimed, core.now())
                    if alarm:
                        self._alarm(launch, requests, claimed)
                await asyncio.sleep(EVERY)
        finally:
            self._since.pop(launch, None)

    async def _count(self, launch: str) -> tuple[int, tuple[float, ...]] | None:
        """Requests the engine has, running or waiting, and its schedulers' stamps; None: no answer."""
        loads = await self._core.engines.loads(launch, ASK)
        if not loads:
            return None
        return sum(one.num_running_reqs + one.num_waiting_reqs for one in loads), tuple(one.timestamp for one in loads)

    async def _others(self, launch: str) -> int:
        """What the other gateways claim of it; a store that does not answer claims all, so that nothing is alarmed."""
        try:
            listed = await self._store.range(self._keys.gateways)
        except StoreError:
            return 1 << 30
        claimed = 0
        for kv in listed.kvs:
            try:
                record = decode(GatewayRecord, kv.value)
            except BadRecord:
                continue
            if record.gateway != self._core.name and launch in record.launches:
                claimed += record.launches[launch].streams
        return claimed

    def _alarm(self, launch: str, requests: int, claimed: int) -> None:
        self.orphans += 1
        record = self._core.fleet.record(launch)
        message = f"its engine has {requests} requests, all gateways together claim {claimed}"
        fields = {"requests": requests, "claimed": claimed}
        self._core.tell.announce("worker.orphans", f"group/{record.group if record else ''}", launch, message, fields)
        log.warning("worker.orphans", launch=launch, **fields)
