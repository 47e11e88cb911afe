"""Sends synthetic requests to the groups of a rollout while clients send too few to judge them by.

A probe is rendered, dispatched and measured like a client's chat. It takes only a slot that is free.
"""

import asyncio
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass, field

import msgspec
import structlog

from infctl.domain.engine.embedding import TASK_PATHS, make_probe
from infctl.domain.ids import stream_id
from infctl.domain.model import Endpoint, Role
from infctl.domain.request import events as ev
from infctl.domain.routing.pairs import answering
from infctl.domain.routing.trial import PROBE_INTERVAL, PROBE_TOKENS, PROBED_GROUPS, is_probe_due
from infctl_daemon.gateway.auth.principal import ROLLOUT_PROBE
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.errors import ClientError, GatewayTrouble
from infctl_daemon.gateway.protocols.chat.request import read_chat
from infctl_daemon.gateway.protocols.chat.template import render_batch
from infctl_daemon.gateway.protocols.completions.request import read_completion
from infctl_daemon.gateway.protocols.relay import make_batch
from infctl_daemon.gateway.request.context import RequestContext
from infctl_daemon.gateway.request.options import JournalMode
from infctl_daemon.gateway.request.prepared import PreparedRequest, ServedVariant
from infctl_daemon.gateway.request.relayed import RelayedRequest
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.routing.variants import Variants
from infctl_daemon.gateway.routing.worker_rpc import WorkerRpc
from infctl_daemon.gateway.scheduler.dispatcher import Dispatcher
from infctl_daemon.gateway.scheduler.prepare import prepare
from infctl_daemon.gateway.streams.attempt import Attempt
from infctl_daemon.gateway.streams.registry import StreamObserver
from infctl_daemon.gateway.telemetry.load_report import LoadReport

log = structlog.get_logger()
PROMPT = "Count from 1 to 20."
TIMEOUT = 120.0
POLL_INTERVAL = 0.25
# The load report does not hold these against a worker, since a client may have caused them. A probe has not.
_NOT_COUNTED = (ev.ErrorType.INVALID_REQUEST, ev.ErrorType.INTERNAL)


@dataclass(eq=False, kw_only=True)
class RolloutProbes(StreamObserver):
    """Runs at most one probe on each launch at a time."""

    context: GatewayContext
    table: RoutingTable
    variants: Variants
    rpc: WorkerRpc
    dispatcher: Dispatcher
    load: LoadReport
    _running: set[str] = field(default_factory=set)  # launches
    _sent_at: dict[str, float] = field(default_factory=dict)  # by launch
    _attempt_ends: dict[str, asyncio.Event] = field(default_factory=dict)  # by stream
    _chat_models: set[str] = field(default_factory=set)  # whose chat template has accepted a probe

    async def run(self) -> None:
        async with asyncio.TaskGroup() as probes:
            while True:
                if not self.table.trials:
                    self._chat_models.clear()
                    self.table.trial_started.clear()
                    await self.table.trial_started.wait()
                await asyncio.sleep(POLL_INTERVAL)
                if self.context.stopping or self.context.replaced_by or self.context.drained:
                    continue
                for endpoint in self._find_due():
                    self._running.add(endpoint.launch)
                    self._sent_at[endpoint.launch] = self.context.now()
                    probes.create_task(self._probe(endpoint))

    def attempt_ended(self, attempt: Attempt) -> None:
        if ended := self._attempt_ends.get(attempt.stream.id):
            ended.set()

    def _find_due(self) -> Iterator[Endpoint]:
        now = self.context.now()
        served = self.load.served.totals(now)
        probes = self.load.probes.totals(now)
        failures = self.load.failures.totals(now)
        self._sent_at = {launch: sent_at for launch, sent_at in self._sent_at.items() if now - sent_at < PROBE_INTERVAL}
        for endpoint in self._find_targets():
            launch = endpoint.launch
            if launch in self._running or self.table.cluster_load.load.get(launch, 0) >= endpoint.max_running:
                continue
            elapsed = now - self._sent_at.get(launch, now - 2 * PROBE_INTERVAL)
            if is_probe_due(
                served=served[launch], probes=probes[launch], failures=failures[launch], since_last_probe=elapsed
            ):
                yield endpoint

    def _find_targets(self) -> Iterator[Endpoint]:
        """Yield the latest new and old groups of each rollout that has a new group to judge."""
        published_at = {record.launch: record.published_at for record in self.table.records()}
        for pool, trial in self.table.trials.items():
            replicas = answering(
                endpoint for endpoint in self.table.endpoints() if endpoint.pool == pool and endpoint.template_hash
            )
            decoders = [endpoint for endpoint in replicas if endpoint.role is not Role.PREFILL]
            decoders.sort(key=lambda endpoint: published_at[endpoint.launch])
            new = [endpoint for endpoint in decoders if endpoint.template_hash == trial.template_hash]
            old = [endpoint for endpoint in decoders if endpoint.template_hash != trial.template_hash]
            if new:
                yield from old[-PROBED_GROUPS:] + new[-PROBED_GROUPS:]

    async def _probe(self, endpoint: Endpoint) -> None:
        try:
            async with asyncio.timeout(TIMEOUT):
                for served in self.variants.of(endpoint.model, endpoint.group):
                    await self._generate(endpoint.launch, await self._prepare(endpoint, served))
        except GatewayTrouble as error:
            log.debug("probe.postponed", group=endpoint.group, why=error.message)
        except Exception as error:  # whatever a client's request would have failed with
            log.warning("probe.failed", group=endpoint.group, why=str(error) or type(error).__name__)
            self.load.attempts.add(endpoint.launch, self.context.now())
            self.load.failures.add(endpoint.launch, self.context.now())
        finally:
            self._running.discard(endpoint.launch)

    async def _prepare(self, endpoint: Endpoint, served: ServedVariant) -> PreparedRequest:
        """Prepare a request of its task, else a chat, or a completion if no group takes chats. Raises ClientError."""
        caller = RequestContext(ROLLOUT_PROBE, pin=endpoint.group)
        if endpoint.task:
            request = RelayedRequest(f"POST {TASK_PATHS[endpoint.task]}", make_probe(endpoint.task, PROMPT))
            batch = make_batch(request, (), endpoint.model)
            return await prepare(self.table, JournalMode.OFF, caller, endpoint.task, self.context.now(), batch, served)
        fields = {"model": endpoint.model, "max_tokens": PROBE_TOKENS, "ignore_eos": True, "stream": True}
        body = msgspec.json.encode({**fields, "messages": [{"role": "user", "content": PROMPT}]})
        api = "chat"
        try:
            batch = await render_batch(read_chat(body), len(body), served, self.rpc, endpoint.group)
            self._chat_models.add(endpoint.model)
        except ClientError as error:
            if error.code != "template_refused" or endpoint.model in self._chat_models:
                raise
            api = "completion"
            batch = read_completion(msgspec.json.encode({**fields, "prompt": PROMPT}))
        return await prepare(self.table, JournalMode.OFF, caller, api, self.context.now(), batch, served)

    async def _generate(self, launch: str, prepared: PreparedRequest) -> None:
        """Run one attempt. The load report counts it if the worker fails it, as for any stream."""
        request_id = stream_id(int(time.time() * 1000), os.urandom(11))
        stream = self.dispatcher.admit(request_id, prepared.jobs[0], prepared.contracts[0], prepared.caller, prepared)
        ended = self._attempt_ends[request_id] = asyncio.Event()
        try:
            stream.feed(ev.Started())
            if stream.attempt is not None:
                await ended.wait()
            if stream.finish_reason:
                self.load.probes.add(launch, self.context.now())
            elif stream.error is not None and stream.error[0] in _NOT_COUNTED:
                raise ClientError(*stream.error)
        finally:
            del self._attempt_ends[request_id]
            stream.feed(ev.CancelRequested("the probe"))  # a failover would say nothing about this launch
