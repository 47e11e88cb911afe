"""Runs a drill. Target selection, stop conditions and the verdict are pure rules in `domain.drill`.

Invariant: however a drill ends, its faults are reverted first and its outcome records the reason.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from typing import Any

from infctl.client.drill.child_process import ChildProcess, companion
from infctl.client.drill.endpoints import EndpointWatcher
from infctl.client.drill.faults import FaultContext
from infctl.client.drill.injector import FaultInjector
from infctl.client.drill.inventory import read_inventory
from infctl.client.drill.kv_store import left_in_store
from infctl.client.drill.leftovers import KV_TOKENS, busy, left_of
from infctl.client.drill.target import DrillTarget
from infctl.client.local.observer import Observer
from infctl.client.local.plan import DRILL_KEY
from infctl.client.query.slo import read_slo
from infctl.client.state.read import read_prefixes
from infctl.domain.drill.abort import DrillState, EndedLaunch, stop
from infctl.domain.drill.model import Drill, Part
from infctl.domain.drill.outcome import Mark, Outcome
from infctl.domain.drill.plan import ClusterLayout, drawn
from infctl.domain.drill.verdict import Observations, RequestResult, judge
from infctl.domain.errors import Conflict, InfctlError
from infctl.domain.request.events import ErrorType

SETTLE_S = 15.0
START_S = 90.0  # until traffic flows
TAIL_S = 1.5  # traffic continues this long after recovery
REST_S = 60.0  # wait for the responses still in flight
IDLE_S = 45.0  # wait for engines to go idle; a dead gateway's lease must expire first
POLL_S = 0.5
BURN_S = 3.0  # interval of error budget checks on a live cluster


class DrillRun:
    """One drill on one cluster. `on_progress` receives progress messages."""

    def __init__(self, drill: Drill, target: DrillTarget, on_progress: Callable[[str], None], seed: int = 0) -> None:
        self._drill = drill
        self._target = target
        self._on_progress = on_progress
        self._seed = seed
        self._began = 0.0
        self._answers: list[RequestResult] = []
        self._marks: list[Mark] = []
        self._flowing = asyncio.Event()
        self._counted = asyncio.Event()
        self._unauthorized = False
        self._summary: dict[str, Any] = {}
        self._observer = Observer(target.store, target.keys)
        self._standing = EndpointWatcher(target.store, target.keys)
        self._faults = drawn(drill, seed)
        self._injector = FaultInjector(drill, self._faults, target, self._mark)

    async def play(self) -> Outcome:
        """Run the drill. Cancellation reverts any active faults and yields a stopped outcome.

        Raises Conflict if the drill cannot run here, or InfctlError if its helper processes fail.
        """
        scene = await self._settled()
        for fault in self._faults:
            self._injector.aimed(fault, scene)
        epoch = time.time()
        self._began = time.monotonic()
        await self._observer.start()
        await self._standing.start()
        try:
            before = dict(self._standing.launches)
            ready_after, stopped, interrupted = await self._act(before)
            facts = await self._facts(scene, before, ready_after, stopped)
        finally:
            await self._standing.stop()
            await self._observer.stop()
        return Outcome(
            drill=self._drill,
            seed=self._seed,
            where=self._target.where,
            began=epoch,
            seconds=time.monotonic() - self._began,
            facts=facts,
            checks=judge(self._drill.promise, facts),
            marks=self._marks,
            rate=self._summary.get("rate", ()),
            every=self._summary.get("every", 0.25),
            interrupted=interrupted,
        )

    async def _settled(self) -> ClusterLayout:
        """Wait up to `SETTLE_S` for the cluster to be ready, so that drills can run back to back."""
        target = self._target
        until = time.monotonic() + SETTLE_S
        while True:
            scene = await read_inventory(target)
            wanted = len(target.cluster.gateways) if target.cluster else 1
            whole = all(group.ready for group in scene.groups) and len(scene.gateways) >= wanted
            if (whole and (scene.pool is None or scene.pool.settled)) or time.monotonic() > until:
                return scene
            await asyncio.sleep(POLL_S)

    async def _act(self, before: dict[str, str]) -> tuple[float | None, str, bool]:
        """Run traffic and faults; return (seconds until ready, reason for a stop, whether it was interrupted)."""
        injector = self._injector
        ready_after = None
        stopped = ""
        interrupted = False
        async with (
            companion("the keeper", "infctl.client.drill.keeper", injector.on_message, 60.0) as keeper,
            companion("the load generator", "infctl.client.drill.crowd", self._on_message, 5.0) as crowd,
        ):
            await self._send_clients(crowd)
            await injector.open(keeper)
            await crowd.until(self._flowing, START_S, "traffic did not start")
            if self._unauthorized:
                hint = "set INFCTL_API_KEY to a valid key"
                raise Conflict("the gateways require an API key", reason="DrillRefused", hint=hint)
            work = asyncio.create_task(self._work(keeper, crowd, before))
            watch = asyncio.create_task(self._watch(before))
            try:
                await asyncio.wait({work, watch}, return_when=asyncio.FIRST_COMPLETED)
                if work.done():
                    ready_after = work.result()
                else:
                    stopped = watch.result()
            except asyncio.CancelledError:
                stopped = "stopped by the operator"
                interrupted = True
            finally:
                for task in (work, watch):
                    task.cancel()
                await asyncio.gather(work, watch, return_exceptions=True)
            if stopped:
                self._on_progress(f"{stopped}: reverting the faults")
            await injector.take_back(keeper)
            crowd.send(do="end", patience=1.0 if stopped else REST_S)
            with contextlib.suppress(InfctlError):  # missing results fail the verdict
                await crowd.until(self._counted, REST_S + 10.0, "the clients did not finish")
        return ready_after, stopped, interrupted

    async def _send_clients(self, crowd: ChildProcess) -> None:
        traffic = self._drill.traffic
        target = self._target
        s = await read_prefixes(target.store, target.keys, ("gateways",))
        names = target.cluster.gateways.values() if target.cluster else sorted(s.gateways)
        wish = {
            "gateways": [s.gateways[name].url for name in names if name in s.gateways],
            "model": target.model,
            "tokens": traffic.tokens,
            "began": self._began,
            "exact": self._drill.promise.exact,
            "headers": dict(target.headers),
            "ca": target.ca,
            "other_key": DRILL_KEY if target.cluster and target.cluster.layout.drill_keys.exists() else "",
            "resume": any(fault.part is Part.GATEWAY for fault in self._faults),
            "prompt_words": traffic.prompt_words,
            "group": min(self._standing.launches, default="") if traffic.one_group else "",
        }
        crowd.send(wish=wish, per_second=traffic.per_second, most=traffic.most)

    async def _work(self, keeper: ChildProcess, crowd: ChildProcess, before: dict[str, str]) -> float:
        """Inject all faults; return the seconds from then until every group is ready again."""
        target = self._target
        folder = target.cluster.layout.root if target.cluster else None
        near = FaultContext(target.store, target.keys, crowd, self._standing, folder, target.reason)
        written = dict(self._standing.written)
        await asyncio.gather(*(self._injector.make(n, fault, keeper, near) for n, fault in enumerate(self._faults)))
        over = time.monotonic()
        while True:
            await self._standing.until(lambda: self._recovered(before, written))
            ready_after = time.monotonic() - over
            await asyncio.sleep(TAIL_S)
            # endpoints whose leases expired during an etcd outage disappear a little later
            if self._recovered(before, written):
                self._mark("every group is ready")
                return ready_after

    def _recovered(self, before: dict[str, str], written: dict[str, int]) -> bool:
        """Return whether every group is ready and every failed launch has been replaced.

        After a daemon was killed, endpoints must also be republished, since the old ones outlive it by a lease.
        """
        now = self._standing.launches
        standing = self._standing.written
        renewed = not any(hit.renews for hit in self._injector.hits) or all(standing[g] > written[g] for g in before)
        return not self._away(before) and not self._injector.expected & set(now.values()) and renewed

    def _away(self, before: dict[str, str]) -> frozenset[str]:
        """Return the groups that are no longer ready, less one for each replica that came in their place."""
        now = self._standing.launches.keys()
        return frozenset(sorted(before.keys() - now)[len(now - before.keys()) if self._drill.replicated else 0 :])

    async def _watch(self, before: dict[str, str]) -> str:
        """Wait for a stop condition and return its description."""
        spent = ""
        asked = 0.0
        while True:
            await self._standing.change(POLL_S)
            noticed = self._observer.noticed
            if self._target.cluster is None and time.monotonic() >= asked + BURN_S:
                spent = await self._exhausted_budget()
                asked = time.monotonic()
            course = DrillState(
                spent=spent,
                seconds=time.monotonic() - self._began,
                ended={launch: EndedLaunch(notice.group, notice.reason) for launch, (notice, _) in noticed.items()},
                expected=frozenset(self._injector.expected),
                away=self._away(before),
            )
            if why := stop(self._drill.limits, course):
                return why

    async def _exhausted_budget(self) -> str:
        """Return an objective whose error budget is exhausted, for whatever reason, or ""."""
        standings = (await read_slo(self._target.store, self._target.keys)).standings
        return next((str(one.objective.aim) for one in standings if not one.kept), "")

    def _mark(self, what: str) -> None:
        self._on_progress(what)
        self._marks.append(Mark(round(time.monotonic() - self._began, 3), what))

    def _on_message(self, line: dict[str, Any]) -> None:
        """Handle a message from the load generator."""
        match line.pop("kind"):
            case "flowing":
                self._mark("traffic flows")
                self._flowing.set()
            case "answer":
                line["pauses"], line["wrong"] = tuple(map(tuple, line["pauses"])), tuple(line["wrong"])
                self._answers.append(RequestResult(**line))
                if line["type"] == ErrorType.UNAUTHORIZED and not self._flowing.is_set():
                    self._unauthorized = True
                    self._flowing.set()
            case "ended":
                self._summary = line
                self._counted.set()

    async def _facts(
        self, scene: ClusterLayout, before: dict[str, str], ready_after: float | None, stopped: str
    ) -> Observations:
        now = set(self._standing.launches.values())
        # a failed launch may itself have started during the drill
        replaced = (frozenset(before.values()) | self._injector.expected) - now
        ended = [process for group in scene.groups if group.launch in replaced for process in group.processes]
        store = self._target.store
        keys = self._target.keys
        local = None if stopped else self._target.cluster
        return Observations(
            answers=sorted(self._answers, key=lambda answer: answer.number),
            hits=tuple(self._injector.hits),
            tokens=self._drill.traffic.tokens,
            late=self._summary.get("late", 0.0),
            ready_after=ready_after,
            replaced=replaced,
            kept=frozenset(before.values()) & now,
            left=await left_of(ended),
            busy=await busy(store, keys, IDLE_S) if local else None,
            kv_used=await busy(store, keys, IDLE_S, KV_TOKENS) if local and self._drill.promise.kv_released else None,
            kv_left=await left_in_store(local.layout, keys.cluster) if local and self._drill.kv_store else None,
            felt=tuple(self._injector.felt),
            undone=tuple(self._injector.problems),
            stopped=stopped,
        )
