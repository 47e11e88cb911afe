"""Chooses workers. Every routing decision of the gateway goes through here; the rules are in `domain.routing`."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from functools import partial

from infctl.domain.model import CONTINUED, ROUTE_CAPABILITIES, Contract, Endpoint, EndpointState, Variant
from infctl.domain.request import events as ev
from infctl.domain.request.replay import NO_CAPABILITIES, context_needed, preferred, required
from infctl.domain.routing.pairs import Route
from infctl.domain.routing.policies import Policy
from infctl.domain.routing.selection import NoRoute, Requirements, compatible, pick
from infctl.domain.value import replace
from infctl.store.records import EndpointRecord
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.scheduler.prefix_lookup import RECENT, PrefixLookup, RecentPrompts
from infctl_daemon.gateway.scheduler.replay_queue import ReplayQueue
from infctl_daemon.gateway.streams.request_registry import ClientRequest, RequestRegistry
from infctl_daemon.gateway.streams.stream import Stream


class Router:
    """Works out what a stream requires of a worker, and applies that to the routing table."""

    def __init__(self, table: RoutingTable, replays: ReplayQueue, requests: RequestRegistry) -> None:
        self._table = table
        self._replays = replays
        self._requests = requests
        self._recent: RecentPrompts = deque(maxlen=RECENT)

    def lookup(self, stream: Stream) -> PrefixLookup:
        """Return the prompt of the stream's next attempt. It is valid until control returns to the event loop."""
        return PrefixLookup(self._table, self._recent, stream)

    def route(self, stream: Stream, effect: ev.Dispatch, policy: Policy, *, about_prompt: bool) -> Route | NoRoute:
        """Return the workers for an attempt. `about_prompt`: it wants the prompt's logprobs, which pairs cannot give.

        If there is none for a request without tokens, start preparing that request for another variant.
        """
        route = self._route(stream, effect, policy, about_prompt=about_prompt)
        if (
            isinstance(route, NoRoute)
            and effect.recovering
            and not effect.retry
            and (request := self._switchable(stream))
            and request.switch
        ):
            other, at = self.alternative(stream, effect.exclude, urgent=True), stream.placement
            if other is not None and other.speaker.variant != (at.revision, at.tokenizer_digest):
                request.switch(request, other.speaker.variant)
        return route

    def choose_variant(self, stream: Stream) -> Variant | None:
        """Route a new request as if all variants could take its prompt; most rollouts keep the tokenizer."""
        route = self._table.candidates().route(
            Requirements(stream.job.request.model),
            self._table.cluster_load.load,
            silent=self._table.silent,
            soon=self._table.cluster_load.soon,
            policy=partial(self._share_with_new_groups, stream, self.lookup(stream).policy),
        )
        return route.speaker.variant if isinstance(route, Route) else None

    def can_migrate(self, stream: Stream, group: str) -> bool:
        """Return whether another ready worker, of `group` if one is named, could run the stream to its end."""
        job, state = stream.job, stream.state
        wanted = replace(
            self._requirements(stream),
            context_length=context_needed(job.sampling, job.prompt_tokens, state.committed),
            exclude_launches=frozenset((state.launch,)),
        )
        return isinstance(self._table.candidates().route(wanted, self._table.load, pin=group, ignore_caps=True), Route)

    def _route(self, stream: Stream, effect: ev.Dispatch, policy: Policy, *, about_prompt: bool) -> Route | NoRoute:
        epoch, exclude, recovering, retry = effect.epoch, effect.exclude, effect.recovering, effect.retry
        wanted = self._requirements(stream)
        if epoch.attempt > 1 or epoch.term > 1:
            wanted = self._wanted_again(stream, exclude, recovering=recovering, retry=retry)
        # a stream that lost its worker waits for a ready group first, but a slow one is better than an error
        overdue = recovering and stream.context.now() - stream.state.searching_since >= stream.state.patience / 2
        pin = stream.target_group if recovering else stream.caller.pin
        workers = self._table.candidates()
        if self._table.trials and not recovering:
            policy = partial(self._share_with_new_groups, stream, policy)
        route = partial(
            (workers.undivided(wanted.model) if about_prompt and not pin else workers).route,
            load=self._table.cluster_load.load,
            pin=pin,
            ignore_caps=recovering and not retry,
            last_resort=not recovering or overdue,
            silent=self._table.silent,
            soon=self._table.cluster_load.soon,
            policy=policy,
        )
        roomy = context_needed(stream.job.sampling, stream.job.prompt_tokens, len(stream.tokens))
        for launches in self._without_failed_pair(stream, wanted.exclude_launches) if recovering else ():
            way = route(replace(wanted, exclude_launches=launches), last_resort=False)
            if isinstance(way, Route) and way.checked:
                wanted = replace(wanted, exclude_launches=launches)
                break
        if stream.tokens and (helpful := preferred(stream.job.sampling)):
            best = replace(wanted, context_length=roomy, capabilities=wanted.capabilities | helpful)
            if isinstance(way := route(best, last_resort=False), Route):
                return way
        if roomy > max(wanted.context_length, workers.shortest):
            way = route(replace(wanted, context_length=roomy), last_resort=False)
            if isinstance(way, Route) and (
                recovering or self._table.silent.get(way.speaker.launch, 0) < way.speaker.queue
            ):
                return way
        return route(wanted)

    def _share_with_new_groups(
        self, stream: Stream, policy: Policy, endpoints: Sequence[Endpoint], load: Mapping[str, float]
    ) -> Endpoint:
        choice = policy(endpoints, load)
        if (share := self._table.trials.get(choice.pool)) is None:
            return choice
        return share.choose(choice, policy, endpoints, load, self.lookup(stream), stream.context.now())

    def _without_failed_pair(self, stream: Stream, excluded: frozenset[str]) -> list[frozenset[str]]:
        """Return the exclusions to try after a failed transfer. Either half may be at fault, so both come first."""
        at = stream.placement
        if at.transfer is None or not at.transfer.failed:
            return []
        pair = {at.transfer.source, at.launch}
        others = excluded - pair | frozenset(self._replays.barred(stream))
        return [others | pair, others | {at.transfer.source}, others | {at.launch}]

    def _wanted_again(self, stream: Stream, exclude: tuple[str, ...], *, recovering: bool, retry: bool) -> Requirements:
        """Return what the worker of a later attempt must be."""
        return replace(
            self._requirements(stream),
            exclude_launches=frozenset((*exclude, *self._replays.barred(stream))),
            avoid_node=stream.placement.node if recovering and not retry else "",
        )

    def alternative(self, stream: Stream, exclude: tuple[str, ...], *, urgent: bool) -> Route | None:
        """Return the ready workers that the stream could move to now; full ones count only if it is `urgent`."""
        wanted = self._wanted_again(stream, exclude, recovering=True, retry=False)
        if stream.state.restartable:
            wanted = replace(wanted, capabilities=wanted.capabilities & ROUTE_CAPABILITIES)
        route = self._table.candidates().route(wanted, self._table.cluster_load.load, ignore_caps=urgent)
        if isinstance(route, NoRoute) and self._switchable(stream):
            wanted = replace(wanted, revision="", tokenizer_digest="", engine_version="", capabilities=NO_CAPABILITIES)
            route = self._table.candidates().route(wanted, self._table.cluster_load.load, ignore_caps=urgent)
        return None if isinstance(route, NoRoute) else route

    def restart_helps(self, stream: Stream, effect: ev.Dispatch) -> bool:
        """Return whether a stream that found no worker to restore its state could start again on another."""
        if effect.to or not (stream.tokens and stream.state.restartable and required(stream.job.sampling)):
            return False
        return self.alternative(stream, effect.exclude, urgent=True) is not None

    def _switchable(self, stream: Stream) -> ClientRequest | None:
        """Return the stream's request if it has no token yet, so that it can be prepared again for another variant."""
        client_request = None if stream.tokens else self._requests.find(stream.id)
        return (
            client_request
            if client_request and client_request.switch and not any(one.tokens for one in client_request.streams)
            else None
        )

    def _requirements(self, stream: Stream) -> Requirements:
        """Return what every worker of the stream must offer."""
        job = stream.job
        # with a recovery contract, some group had the adapter, even if none is available now
        bound = stream.contract in CONTINUED or self._table.has_adapter(job.request.model, job.adapter)
        capabilities = required(job.sampling) if stream.tokens else NO_CAPABILITIES
        if job.request.parser_state:
            capabilities |= ROUTE_CAPABILITIES
        return Requirements(
            model=job.request.model,
            revision=self._table.revisions.resolve(stream.placement.revision, job.tokenizer_path),
            tokenizer_digest=stream.placement.tokenizer_digest,
            context_length=context_needed(job.sampling, job.prompt_tokens, len(stream.tokens), at_least=True),
            deterministic=stream.contract is Contract.EXACT,
            adapter=job.adapter if bound else "",
            engine_version=stream.placement.engine_version,
            capabilities=capabilities,
        )

    def any_worker(self, wanted: Requirements, pin: str = "") -> EndpointRecord | None:
        """Return the least loaded worker, for a request that is not a stream.

        A draining one is the last resort: the output of the last group of a revision may still have to be parsed.
        """
        able = [e for e in self._table.endpoints() if not pin or e.group == pin]
        found = pick(able, wanted, self._table.cluster_load.soon, ignore_caps=True, last_resort=True)
        if not isinstance(found, NoRoute):
            return self._table.record(found.launch)
        draining = (e for e in able if e.state is EndpointState.DRAINING and e.launch not in wanted.exclude_launches)
        return next((self._table.record(e.launch) for e in draining if compatible(e, wanted)), None)
