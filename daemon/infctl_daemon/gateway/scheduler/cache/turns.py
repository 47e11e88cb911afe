"""Ends the waits for room in a cache: with the shortage, when room appears, or after a pool's `cacheWaitSeconds`."""

import asyncio
from collections import defaultdict
from dataclasses import dataclass

from infctl.domain.routing.cache.turns import Wait, list_due
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.scheduler.cache.conversations import Conversations
from infctl_daemon.gateway.scheduler.queues.slot_queue import SlotQueue
from infctl_daemon.gateway.streams.stream import Stream

TICK_SECONDS = 0.25  # little beside a wait of many seconds; each try routes a long prompt
WAIT_SHARE = 0.85  # of the longest wait; the rest is for errors in the estimates of prefill
SPARE_PREFILLS = 5  # the least time for those errors; with three gateways, steps were up to 4.7 prefills late
TIMEOUT_SHARE = 0.5  # of a request's own timeout; the rest is for its answer


@dataclass(eq=False)
class Turns:
    context: GatewayContext
    table: RoutingTable
    conversations: Conversations
    slot_queue: SlotQueue

    async def run(self) -> None:
        while True:
            await asyncio.sleep(TICK_SECONDS)
            self.conversations.renew()
            self._prolong_shortages()
            by_model: dict[str, list[Stream]] = defaultdict(list)
            for stream in self.conversations.waiting:
                if stream not in self.conversations.due:
                    by_model[stream.job.request.model].append(stream)
            for model, streams in by_model.items():
                self._release_due(model, streams)
            if by_model:
                self.slot_queue.offer_turns()

    def _prolong_shortages(self) -> None:
        conversations = self.conversations
        for model in filter(conversations.is_short_of_room, conversations.shortages):
            replicas = conversations.list_replicas(model)
            if any(0 < replica.cache_tokens < conversations.count_demand(replica.place) for replica in replicas):
                conversations.shortages[model] = conversations.shortages[model].prolong(self.context.now())

    def _release_due(self, model: str, streams: list[Stream]) -> None:
        due_ids = self._find_due(model, streams)
        for stream in streams:
            conversation = self.conversations.of(stream)
            if conversation is None or conversation.waiting_since is None or conversation.id in due_ids:
                self.conversations.due.add(stream)
                self.slot_queue.end_turn_wait(stream)

    def _find_due(self, model: str, streams: list[Stream]) -> set[int]:
        """Return the conversations that must start now to keep their longest wait.

        Those that wait at other gateways count too, because they need the same engines.
        """
        now = self.context.now()
        replicas = self.conversations.list_replicas(model)
        if not replicas:
            return set()
        rate = min(replica.expected_rate for replica in replicas)
        pool_limit = min(self.table.max_cache_wait(replica.endpoint.pool) for replica in replicas)
        longest_prefill = max(stream.job.prompt_tokens for stream in streams) / rate
        max_wait = min(WAIT_SHARE * pool_limit, max(pool_limit / 2, pool_limit - SPARE_PREFILLS * longest_prefill))
        live = (other for replica in replicas for other in self.conversations.known.list_live(replica.place, now))
        limits = {other.id: (other, max_wait) for other in live if other.is_open}
        for stream in streams:
            if (conversation := self.conversations.of(stream)) is not None:
                limits[conversation.id] = conversation, min(max_wait, TIMEOUT_SHARE * stream.timeout_seconds)
        waits = [
            Wait(conversation.waiting_since + limit, conversation.tokens / rate, conversation.id)
            for conversation, limit in limits.values()
            if conversation.waiting_since is not None
        ]
        backlog_seconds = sum(replica.backlog + replica.queued(now) for replica in replicas) / rate
        return set(list_due(waits, backlog_seconds, len(replicas), now))
