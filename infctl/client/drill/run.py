"""Runs a drill. Target selection, stop conditions and the verdict are pure rules in `domain.drill`.

Invariant: however a drill ends, its faults are reverted first and its outcome records the reason.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable
from typing import Any

from infctl.client.api.gateway_tls import list_certificates
from infctl.client.drill.child_process import ChildProcess, run_child
from infctl.client.drill.doctor_watch import DoctorWatch
from infctl.client.drill.endpoints import EndpointWatcher
from infctl.client.drill.faults import FaultContext
from infctl.client.drill.injector import FaultInjector
from infctl.client.drill.inventory import read_inventory
from infctl.client.drill.kv_store import left_in_store
from infctl.client.drill.leftovers import KV_TOKENS, find_surviving_processes, wait_until_idle
from infctl.client.drill.target import DrillTarget
from infctl.client.local.observer import Observer
from infctl.client.local.plan import DRILL_KEY
from infctl.client.query.slo import read_slo
from infctl.client.state.read import read_prefixes
from infctl.config.host_address import dialable
from infctl.domain.drill.abort import DrillState, EndedLaunch, stop
from infctl.domain.drill.model import Drill, Part
from infctl.domain.drill.outcome import Mark, Outcome
from infctl.domain.drill.plan import ClusterLayout, draw_faults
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


async def find_exhausted_budget(target: DrillTarget) -> str:
    """Return an objective whose error budget is exhausted, for whatever reason, or ""."""
    standings = (await read_slo(target.store, target.keys)).standings
    return next((str(standing.objective.aim) for standing in standings if not standing.is_met), "")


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
        self._load_ended = asyncio.Event()
        self._unauthorized = False
        self._summary: dict[str, Any] = {}
        self._observer = Observer(target.store, target.keys)
        self._endpoints = EndpointWatcher(target.store, target.keys)
        self._faults = draw_faults(drill, seed)
        self._doctor = DoctorWatch(target)
        self._injector = FaultInjector(drill, self._faults, target, self._doctor, self._mark)

    async def play(self) -> Outcome:
        """Run the drill. Cancellation reverts any active faults and yields a stopped outcome.

        Raises Conflict if the drill cannot run here, or InfctlError if its helper processes fail.
        """
        inventory = await self._wait_until_settled()
        for fault in self._faults:
            self._injector.select_target(fault, inventory)
        await self._doctor.start()
        epoch = time.time()
        self._began = time.monotonic()
        await self._observer.start()
        await self._endpoints.start()
        try:
            initial_launches = dict(self._endpoints.launches)
            ready_after, stopped, interrupted = await self._run_load_and_faults(initial_launches)
            observations = await self._collect_observations(inventory, initial_launches, ready_after, stopped)
        finally:
            await self._doctor.stop()
            await self._endpoints.stop()
            await self._observer.stop()
        return Outcome(
            drill=self._drill,
            seed=self._seed,
            where=self._target.where,
            began=epoch,
            seconds=time.monotonic() - self._began,
            facts=observations,
            checks=judge(self._drill.promise, observations),
            marks=self._marks,
            rate=self._summary.get("rate", ()),
            every=self._summary.get("every", 0.25),
            interrupted=interrupted,
        )

    async def _wait_until_settled(self) -> ClusterLayout:
        """Wait up to `SETTLE_S` for the cluster to be ready, so that drills can run back to back."""
        target = self._target
        deadline = time.monotonic() + SETTLE_S
        while True:
            inventory = await read_inventory(target)
            gateway_count = len(target.cluster.gateways) if target.cluster else 1
            all_ready = all(group.ready for group in inventory.groups) and len(inventory.gateways) >= gateway_count
            if (all_ready and (inventory.pool is None or inventory.pool.settled)) or time.monotonic() > deadline:
                return inventory
            await asyncio.sleep(POLL_S)

    async def _run_load_and_faults(self, initial_launches: dict[str, str]) -> tuple[float | None, str, bool]:
        """Run traffic and faults; return (seconds until ready, reason for a stop, whether it was interrupted)."""
        injector = self._injector
        ready_after = None
        stopped = ""
        interrupted = False
        async with (
            run_child("the keeper", "infctl.client.drill.keeper", injector.on_message, 60.0) as keeper,
            run_child("the load generator", "infctl.client.drill.crowd", self._on_message, 5.0) as load_generator,
        ):
            await self._start_load(load_generator)
            await injector.open(keeper)
            await load_generator.until(self._flowing, START_S, "traffic did not start")
            if self._unauthorized:
                hint = "set INFCTL_API_KEY to a valid key"
                raise Conflict("the gateways require an API key", reason="DrillRefused", hint=hint)
            work = asyncio.create_task(self._inject_and_recover(keeper, load_generator, initial_launches))
            watch = asyncio.create_task(self._wait_for_stop_condition(initial_launches))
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
            await injector.revert_all(keeper)
            load_generator.send(do="end", patience=1.0 if stopped else REST_S)
            with contextlib.suppress(InfctlError):  # missing results fail the verdict
                await load_generator.until(self._load_ended, REST_S + 10.0, "the clients did not finish")
        return ready_after, stopped, interrupted

    async def _start_load(self, load_generator: ChildProcess) -> None:
        traffic = self._drill.traffic
        target = self._target
        snapshot = await read_prefixes(target.store, target.keys, ("gateways", "endpoints"))
        names = target.cluster.gateways.values() if target.cluster else sorted(snapshot.gateways)
        load_options: dict[str, Any] = {
            "gateways": [dialable(snapshot.gateways[name].url) for name in names if name in snapshot.gateways],
            "model": target.model,
            "tokens": traffic.tokens,
            "began": self._began,
            "exact": self._drill.promise.exact,
            "headers": dict(target.headers),
            "ca": target.ca,
            "certificates": list_certificates(snapshot.gateways.values()),
            "other_key": DRILL_KEY if target.cluster and target.cluster.layout.drill_keys.exists() else "",
            "resume": any(fault.part is Part.GATEWAY for fault in self._faults),
            "prompt_words": traffic.prompt_words,
            "group": min(self._endpoints.launches, default="") if traffic.one_group else "",
        }
        if traffic.conversation_percent:
            endpoints = snapshot.endpoints.values()
            longest = min((endpoint.context_length for endpoint in endpoints), default=0)
            load_options["context_tokens"] = longest // 2  # the other half is for its steps
            load_options["cache_tokens"] = sum(endpoint.total_cache_tokens for endpoint in endpoints)
            load_options["conversation_percent"] = traffic.conversation_percent
        load_generator.send(wish=load_options, per_second=traffic.per_second, most=traffic.most)

    async def _inject_and_recover(
        self, keeper: ChildProcess, load_generator: ChildProcess, initial_launches: dict[str, str]
    ) -> float:
        """Inject all faults; return the seconds from then until every group is ready again."""
        target = self._target
        folder = target.cluster.layout.root if target.cluster else None
        context = FaultContext(target.store, target.keys, load_generator, self._endpoints, folder, target.reason)
        initial_revisions = dict(self._endpoints.revisions)
        await asyncio.gather(
            *(self._injector.inject(n, fault, keeper, context) for n, fault in enumerate(self._faults))
        )
        injected_at = time.monotonic()
        while True:
            await self._endpoints.until(lambda: self._has_recovered(initial_launches, initial_revisions))
            ready_after = time.monotonic() - injected_at
            await asyncio.sleep(TAIL_S)
            # endpoints whose leases expired during an etcd outage disappear a little later
            if self._has_recovered(initial_launches, initial_revisions):
                self._mark("every group is ready")
                return ready_after

    def _has_recovered(self, initial_launches: dict[str, str], initial_revisions: dict[str, int]) -> bool:
        """Return whether every group is ready and every failed launch has been replaced.

        After a daemon was killed, endpoints must also be republished, since the old ones outlive it by a lease.
        """
        launches = self._endpoints.launches
        revisions = self._endpoints.revisions
        must_renew = any(hit.renews for hit in self._injector.hits)
        renewed = not must_renew or all(revisions[group] > initial_revisions[group] for group in initial_launches)
        all_replaced = self._injector.expected.isdisjoint(launches.values())
        return not self._missing_groups(initial_launches) and all_replaced and renewed

    def _missing_groups(self, initial_launches: dict[str, str]) -> frozenset[str]:
        """Return the groups that are no longer ready, less one for each replica that came in their place."""
        ready = self._endpoints.launches.keys()
        replacements = len(ready - initial_launches.keys()) if self._drill.replicated else 0
        return frozenset(sorted(initial_launches.keys() - ready)[replacements:])

    async def _wait_for_stop_condition(self, initial_launches: dict[str, str]) -> str:
        """Wait for a stop condition and return its description."""
        spent = ""
        budget_checked_at = 0.0
        stops_at_budget = self._target.cluster is None and self._drill.limits.stops_at_budget
        while True:
            await self._endpoints.change(POLL_S)
            noticed = self._observer.notices
            if stops_at_budget and time.monotonic() >= budget_checked_at + BURN_S:
                spent = await find_exhausted_budget(self._target)
                budget_checked_at = time.monotonic()
            state = DrillState(
                spent=spent,
                seconds=time.monotonic() - self._began,
                ended={launch: EndedLaunch(notice.group, notice.reason) for launch, (notice, _) in noticed.items()},
                expected=frozenset(self._injector.expected),
                away=self._missing_groups(initial_launches),
            )
            if reason := stop(self._drill.limits, state):
                return reason

    def _mark(self, text: str) -> None:
        self._on_progress(text)
        self._marks.append(Mark(round(time.monotonic() - self._began, 3), text))

    def _on_message(self, line: dict[str, Any]) -> None:
        """Handle a message from the load generator."""
        match line.pop("kind"):
            case "flowing":
                self._mark("traffic flows")
                self._flowing.set()
            case "answer":
                line["pauses"] = tuple(map(tuple, line["pauses"]))
                line["wrong"] = tuple(line["wrong"])
                self._answers.append(RequestResult(**line))
                if line["type"] == ErrorType.UNAUTHORIZED and not self._flowing.is_set():
                    self._unauthorized = True
                    self._flowing.set()
            case "ended":
                self._summary = line
                self._load_ended.set()

    async def _collect_observations(
        self, inventory: ClusterLayout, initial_launches: dict[str, str], ready_after: float | None, stopped: str
    ) -> Observations:
        launches = set(self._endpoints.launches.values())
        # a failed launch may itself have started during the drill
        replaced = (frozenset(initial_launches.values()) | self._injector.expected) - launches
        ended = [process for group in inventory.groups if group.launch in replaced for process in group.processes]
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
            surviving_launches=frozenset(initial_launches.values()) & launches,
            left=await find_surviving_processes(ended),
            busy=await wait_until_idle(store, keys, IDLE_S) if local else None,
            kv_used=await wait_until_idle(store, keys, IDLE_S, KV_TOKENS)
            if local and self._drill.promise.kv_released
            else None,
            kv_left=await left_in_store(local.layout, keys.cluster) if local and self._drill.kv_store else None,
            felt=tuple(self._injector.evidence),
            undone=tuple(self._injector.problems),
            stopped=stopped,
            named=() if stopped else [await self._injector.wait_until_named(hit) for hit in self._injector.hits],
            findings=None if stopped else await self._doctor.wait_until_clean(),
        )
