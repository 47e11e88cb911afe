"""Asks every gateway for its part of the request history (ADR 47)."""

import asyncio
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from urllib.parse import urlencode

from infctl.client.connect import ClusterTarget
from infctl.domain.errors import InfctlError
from infctl.domain.ids import made_at
from infctl.store.gateway_workers import group_workers
from infctl.store.records.cluster import EventRecord
from infctl.store.records.gateways import GatewayRecord
from infctl.store.records.history import HistoryAnswer, RequestRow
from infctl.store.usage_sums import MINUTE, UsageTable
from infctl.view.history.merge import SORT_KEYS, RequestFilter, list_gaps, list_gone, list_requests, list_unfinished
from infctl.view.state.snapshot import Snapshot
lazy from infctl.client.api.gateway import MAX_BYTES, open_gateway

TIMEOUT_S = 12.0  # a gateway gives up after 10 s, and says why
QUICK_TIMEOUT_S = 3.0  # for lookups that take milliseconds, so that a frozen gateway does not hold up a page
MAX_EVENTS = 10_000  # a fault writes two for each of its streams
FAULT_CAUSE_MS = 5 * MINUTE  # a GPU's finding or a suspicion may come first
FAULT_EFFECT_MS = 30 * MINUTE  # the next launch of a large model, with its compilation
_FAULT_ID = re.compile(r"f[2-7][a-z2-7]{9,}")


@dataclass(slots=True)
class History:
    """`gateways` are the records in etcd. No query fails because of a gateway: `missing` says which did not answer.

    `gaps` says what the answers lack. Both grow with each query, and `answered` is whether any gateway has.
    """

    gateways: Mapping[str, GatewayRecord]
    cluster_target: ClusterTarget
    timeout: float = TIMEOUT_S
    missing: dict[str, str] = field(default_factory=dict)  # by gateway
    gaps: dict[str, None] = field(default_factory=dict)
    answered: bool = False

    @property
    def notes(self) -> list[str]:
        return [*self.missing.values(), *self.gaps]

    async def list_requests(self, request_filter: RequestFilter, sort_by: str, limit: int) -> list[RequestRow]:
        answers = await self._ask_about_period(
            "requests",
            request_filter.since_ms,
            request_filter.until_ms,
            keys=",".join(request_filter.keys),
            groups=",".join(request_filter.groups),
            outcomes=",".join(request_filter.outcomes),
            model=request_filter.model,
            sort_by=sort_by,
            limit=limit,
        )
        return sorted(filter(request_filter.matches, list_requests(answers)), key=SORT_KEYS[sort_by])[:limit]

    async def find_requests(self, name: str) -> list[RequestRow]:
        """Return the requests with this id, newest first. There are several only if clients chose it."""
        return sorted(list_requests(await self._ask("requests", id=name)), key=SORT_KEYS["age"], reverse=True)

    async def sum_usage(
        self, since_ms: int, until_ms: int, step_ms: int, by: Collection[str], splits: Sequence[int] = ()
    ) -> UsageTable:
        """The times are from `round_period`. `step_ms` is 0, a minute or an hour; `by` may have "key" and "model"."""
        split_minutes = ",".join(str(split // MINUTE) for split in splits)
        answers = await self._ask_about_period(
            "usage", since_ms, until_ms, step_ms=step_ms, split_minutes=split_minutes, by=",".join(by)
        )
        table = UsageTable(since_ms, until_ms, step_ms, by, splits)
        for answer in answers:
            for entry in answer.sums:
                table.add(*entry)
        table.add_rows(list_unfinished(answers))
        return table

    async def list_events(self, since_ms: int, until_ms: int, *, with_streams: bool = True) -> dict[str, EventRecord]:
        """Return the newest events of a period by name. Every gateway has all those of the time that it ran."""
        answers = await self._ask(
            "events", since_ms=since_ms, until_ms=until_ms, with_streams=int(with_streams), limit=MAX_EVENTS
        )
        if any(len(answer.events) == MAX_EVENTS for answer in answers):
            self.gaps[f"only the last {MAX_EVENTS} events of the period were read"] = None
        return {name: event for answer in answers for name, event in answer.events.items()}

    async def find_last_uses(self) -> dict[str, int]:
        """Return when the last request of each key started, in Unix milliseconds."""
        return dict(sorted(use for answer in await self._ask("keys") for use in answer.last_used_ms.items()))

    async def _ask_about_period(
        self, route: str, since_ms: int, until_ms: int, **parameters: object
    ) -> list[HistoryAnswer]:
        answers = await self._ask(route, since_ms=since_ms, until_ms=until_ms, **parameters)
        now = datetime.now().astimezone()
        self.missing |= list_gone(answers, group_workers(self.gateways), now)
        self.gaps |= dict.fromkeys(list_gaps(answers, now))
        for name, workers in group_workers(self.gateways).items():
            if any(worker.stats.get("history_behind") for worker in workers):
                self.missing.setdefault(name, f"the latest history of gateway/{name} is missing: it cannot write now")
        return answers

    async def _ask(self, route: str, **parameters: object) -> list[HistoryAnswer]:
        """Return one answer for each database."""
        path = f"/v1/history/{route}?{urlencode(parameters, errors='replace')}"
        answers: dict[str, HistoryAnswer] = {}

        async def ask(name: str, record: GatewayRecord) -> None:
            try:
                async with open_gateway(record, self.cluster_target) as api, asyncio.timeout(self.timeout):
                    answer = await api.fetch(path, HistoryAnswer, max_bytes=MAX_BYTES)
                answers[answer.database] = answer
            except InfctlError as error:
                self.missing[name] = f"the history of gateway/{name} is missing: {error.message}"
            except TimeoutError:
                self.missing[name] = f"the history of gateway/{name} is missing: no answer within {self.timeout:g} s"

        current = {name: record for name, record in self.gateways.items() if not record.replaced_by}
        await asyncio.gather(*(ask(name, workers[0]) for name, workers in group_workers(current).items()))
        for answer in answers.values():
            for name in answer.gateways:
                self.missing.pop(name, None)
        self.answered |= bool(answers)
        return list(answers.values())

    def check_answered(self) -> None:
        """Raises InfctlError if no gateway has answered."""
        if not self.answered:
            message = "; ".join(self.missing.values()) or "no gateway is running, and each keeps its own history"
            raise InfctlError(message, reason="GatewayUnreachable", hint="infctl get gateways")


async def read_fault_events(snapshot: Snapshot, cluster_target: ClusterTarget, fault: str) -> dict[str, EventRecord]:
    """Return the remembered events from around a fault, whose id begins with its time."""
    if not _FAULT_ID.fullmatch(fault):
        return {}
    history = History(snapshot.gateways, cluster_target, QUICK_TIMEOUT_S)
    return await history.list_events(max(0, made_at(fault) - FAULT_CAUSE_MS), made_at(fault) + FAULT_EFFECT_MS)
