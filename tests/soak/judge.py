"""Gathers the evidence for a verdict, from the engines' processes and the gateways' logs, and judges each request."""

import asyncio
import contextlib
import json
import math
from collections import defaultdict, deque
from dataclasses import asdict
from typing import Any

import psutil

from infctl.client.state.read import read_prefixes
from infctl.domain.errors import StoreError
from infctl_daemon.gateway.scheduler.dispatcher import BARRED
from infctl_daemon.proc.state_file import GroupState
from tests.soak.cluster import SoakCluster
from tests.soak.pauses import measure_outage, measure_pause
from tests.soak.report import Report
from tests.soak.schedule import Kind
from tests.soak.settings import GATEWAYS
from tests.soak.timeline import Exchange, Span, Timeline
from tests.soak.usage import UsageCheck
from tests.soak.verdict import DISCONNECTED, find_allowance

POLL_SECONDS = 0.5  # well below the first restart delay, so that no outage is missed
EVIDENCE_SECONDS = 3.0  # for the logs to catch up with what a client saw
BURST_SECONDS = 0.1  # an overload's clients send their first requests at once


def _is_running(launch: GroupState) -> bool:
    ranks = [process for process in launch.processes if "::scheduler" in process.title]
    try:
        statuses = {psutil.Process(rank.pid).status() for rank in ranks}
    except psutil.NoSuchProcess:
        return False
    return statuses.isdisjoint((psutil.STATUS_STOPPED, psutil.STATUS_ZOMBIE))


def update_spans(spans: list[Span], now: float, *, is_active: bool) -> bool:
    """Begin or end the last span. Return whether it has just ended."""
    was_active = bool(spans) and spans[-1].end == math.inf
    if is_active and not was_active:
        spans.append(Span(now - POLL_SECONDS))
    if was_active and not is_active:
        spans[-1].end = now
    return was_active and not is_active


class Judge:
    """`max_outages` are the seconds in which each pool must be back after its last fault."""

    def __init__(self, cluster: SoakCluster, report: Report, max_pause: float, max_outages: dict[str, float]) -> None:
        self.usage = UsageCheck(cluster, report)
        self._cluster = cluster
        self._report = report
        self._timeline = report.timeline
        self._max_pause = max_pause
        self._max_outages = max_outages
        self._pending: deque[Exchange] = deque()
        self._published = {launch.launch for launch in cluster.list_launches()}  # as last read from etcd
        self._log_offsets = dict.fromkeys(GATEWAYS, 0)
        self._log_lines: dict[str, list[dict[str, Any]]] = defaultdict(list)  # by request
        self._barred: set[tuple[str, float]] = set()  # each suspect's name, and the start of the shortage

    def submit(self, exchange: Exchange) -> None:
        self._pending.append(exchange)
        self.usage.note(exchange)

    async def run(self) -> None:
        while True:
            await self._sample_pools()
            self.judge_until(self._report.now() - EVIDENCE_SECONDS)
            await asyncio.sleep(POLL_SECONDS)

    def judge_references(self) -> None:
        """They are all sent at once, to cold caches, so only their errors count."""
        for exchange in self._pending:
            exchange.pauses.clear()
        self.judge_until(math.inf)

    def judge_until(self, end: float) -> None:
        self._read_logs()
        while self._pending and self._pending[0].end <= end:
            self._judge(self._pending.popleft())

    async def _list_serving(self) -> list[str]:
        """Return the launches that are published and running."""
        cluster = self._cluster
        with contextlib.suppress(StoreError, TimeoutError):
            async with asyncio.timeout(POLL_SECONDS):
                state = await read_prefixes(cluster.store, cluster.keys, ("endpoints",))
            self._published = {e.launch for e in state.endpoints.values() if e.state in ("ready", "suspect")}
        launches = [launch for launch in cluster.list_launches() if launch.launch in self._published]
        return [launch.launch for launch in launches if _is_running(launch)]

    async def _sample_pools(self) -> None:
        launches = await self._list_serving()
        now = self._report.now()
        for pool in self._cluster.pools:
            serving = sum(launch.startswith(pool) for launch in launches)
            update_spans(self._timeline.shortages[pool], now, is_active=serving <= 1)
            if update_spans(self._timeline.outages[pool], now, is_active=serving == 0):
                self._judge_outage(pool, self._timeline.outages[pool][-1])

    def _judge_outage(self, pool: str, outage: Span) -> None:
        seconds = measure_outage(pool, outage, self._timeline)
        message = f"pool/{pool} was down from {outage.start:.1f}, for {seconds:.1f} s beyond its faults"
        if seconds > self._max_outages[pool]:
            self._report.add_problem(message)
        else:
            self._report.log(message)

    def _read_logs(self) -> None:
        for gateway, offset in self._log_offsets.items():
            with open(self._cluster.local.layout.logs / f"{gateway}.log", "rb") as file:
                file.seek(offset)
                lines = [line for line in file if line.endswith(b"\n")]
            self._log_offsets[gateway] += sum(map(len, lines))
            for entry in (json.loads(line) for line in lines if b'"request_id"' in line):
                self._log_lines[entry["request_id"]].append(entry)

    def _judge(self, exchange: Exchange) -> None:
        report = self._report
        lines = self._log_lines.get(exchange.request_id, [])
        losses = [line for line in lines if line["event"] in ("stream.migrating", "stream.failed")]
        exchange.lost_launches = sorted({line.get("launch", "") for line in losses})
        suspicions = [line for line in lines if line["event"] == "stream.suspected"]
        exchange.was_suspected = bool(suspicions)
        pause = measure_pause(exchange, self._timeline)
        report.longest_pause = max(report.longest_pause, pause)
        if pause > self._max_pause:
            self._add_problem(exchange, f"it paused for {pause:.1f} s beyond its faults")
        if not exchange.error:
            return
        outcome = f"{exchange.error}: {exchange.message}"
        if allowance := find_allowance(exchange, self._timeline):
            is_repeat = self._note_barred(exchange)
            report.errors[allowance] += not (is_repeat or _is_overload_itself(exchange, self._timeline))
            report.log(f"allowed ({allowance.name}): {self._describe(exchange, outcome)}", is_printed=False)
        else:
            self._add_problem(exchange, outcome)

    def _note_barred(self, exchange: Exchange) -> bool:
        """Return whether a suspect has met this shortage before. Its retries measure only how long a load takes."""
        shortages = [span for span in self._timeline.shortages[exchange.pool] if span.overlaps(exchange)]
        if BARRED not in exchange.message or not shortages:
            return False
        key = exchange.name, shortages[-1].start
        is_repeat = key in self._barred
        self._barred.add(key)
        return is_repeat

    def _describe(self, exchange: Exchange, outcome: str) -> str:
        span = Span((exchange.earlier or exchange).start, exchange.end)
        faults = ", ".join(map(str, self._timeline.find(tuple(Kind), span)))
        return (
            f"{exchange.name} {exchange.request_id} ({exchange.journal or exchange.action}), "
            f"{exchange.start:.1f}-{exchange.end:.1f} at {exchange.gateways[0]}: {outcome} "
            f"(during {faults or 'no fault'})"
        )

    def _add_problem(self, exchange: Exchange, outcome: str) -> None:
        file = self._report.folder / f"problem-{len(self._report.problems)}.json"
        evidence = asdict(exchange) | {"gateway_log": self._log_lines.get(exchange.request_id, [])}
        file.write_text(json.dumps(evidence))
        self._report.add_problem(f"{self._describe(exchange, outcome)}; see {file.name}")


def _is_overload_itself(exchange: Exchange, timeline: Timeline) -> bool:
    """Its first requests have crashed the engine that ran them. They are the fault, and no share of the traffic."""
    bursts = timeline.find([Kind.OVERLOAD], exchange, [exchange.pool])
    is_in_burst = any(0 <= exchange.start - burst.start < BURST_SECONDS for burst in bursts)
    has_lost_gateway = exchange.error == DISCONNECTED  # they wait there together for the engine's load
    return is_in_burst and ("may have crashed" in exchange.message or has_lost_gateway)
