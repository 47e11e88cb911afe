"""Chooses workers. Every routing decision of the gateway goes through here; the rules are in `domain.routing`."""

import dataclasses
from collections.abc import Mapping, Sequence
from enum import Enum, auto
from functools import partial

from msgspec import structs

from infctl.domain.ids import FIRST, Epoch, request_of
from infctl.domain.model import CONTINUED, ROUTE_CAPABILITIES, Contract, Endpoint, EndpointState, Role, Variant
from infctl.domain.request import events as ev
from infctl.domain.request.replay import NO_CAPABILITIES, context_needed, preferred, required
from infctl.domain.routing.cache.conversations import is_costly
from infctl.domain.routing.cache.recent_prompts import RecentPrompts
from infctl.domain.routing.candidates import Candidates
from infctl.domain.routing.pairs import Route
from infctl.domain.routing.policies import Policy
from infctl.domain.routing.policies.cache_aware import estimate_costs
from infctl.domain.routing.policies.session import by_session
from infctl.domain.routing.selection import IsBusy, NoRoute, Requirements, compatible, pick
from infctl.domain.value import replace
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.routing.prefix_index import Replica
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.scheduler.blame.isolation import Isolation
from infctl_daemon.gateway.scheduler.cache.conversations import Conversations
from infctl_daemon.gateway.scheduler.cache.prefix_lookup import PrefixLookup
from infctl_daemon.gateway.scheduler.queues.slot_queue import Line, Preference, SlotQueue
from infctl_daemon.gateway.streams.ports import Queued
from infctl_daemon.gateway.streams.registry import StreamRegistry
from infctl_daemon.gateway.streams.request_registry import ClientRequest, RequestRegistry
from infctl_daemon.gateway.streams.stream import Stream

MIN_SAVING_SECONDS = 0.1  # for less, no slot is left empty
STALL_RELEASE_SECONDS = 2.5  # for a quarantine to end after its worker has woken
MAX_PREFERRED = 8  # each is checked whenever a slot becomes free


class _Room(Enum):
    FREE = auto()
    BUSY = auto()  # the stream would wait for a slot, or behind other prefills
    FULL = auto()  # it would wait for room in the cache


@dataclasses.dataclass
class _Search:
    """One search for a route, and the workers that it has passed over, by launch."""

    table: RoutingTable
    prompt: PrefixLookup
    has_no_slot: IsBusy
    may_wait: bool
    busy: dict[str, Endpoint] = dataclasses.field(default_factory=dict)
    full: dict[str, Endpoint] = dataclasses.field(default_factory=dict)

    def classify(self, endpoint: Endpoint) -> _Room:
        if self.may_wait and self.prompt.must_wait_turn(endpoint):
            return _Room.FULL
        if self.has_no_slot(endpoint) or self.prompt.must_follow_slices(endpoint):
            return _Room.BUSY
        # In the engine's own queue, a step that another cache has turned away would wait without a bound.
        if self.full and self.table.cluster_load.load.get(endpoint.launch, 0) >= endpoint.max_running:
            return _Room.BUSY
        return _Room.FREE

    def try_pass_over(self, endpoint: Endpoint) -> bool:
        """Add a worker to the busy or the full ones. Return False if it is free."""
        match self.classify(endpoint):
            case _Room.FREE:
                return False
            case _Room.BUSY:
                self.busy[endpoint.launch] = endpoint
            case _Room.FULL:
                self.full[endpoint.launch] = endpoint
        return True


class Router:
    """Works out what a stream requires of a worker, and applies that to the routing table."""

    def __init__(
        self,
        table: RoutingTable,
        isolation: Isolation,
        requests: RequestRegistry,
        registry: StreamRegistry,
        queue: SlotQueue,
        conversations: Conversations,
    ) -> None:
        self._registry = registry
        self._conversations = conversations
        self._queue = queue
        self._table = table
        self._isolation = isolation
        self._requests = requests
        self._recent = RecentPrompts()

    def lookup(self, stream: Stream) -> PrefixLookup:
        """Return the prompt of the stream's next attempt. It is valid until control returns to the event loop."""
        return PrefixLookup(self._table, self._recent, self._conversations, stream)

    def route(self, stream: Stream, effect: ev.Dispatch, prompt: PrefixLookup) -> Route | NoRoute | Queued:
        """Return the workers for an attempt, or put the stream in the slot queue.

        If only another variant has a worker or a slot for a request without tokens, start preparing the request for
        that one.
        """
        # the takeover of a running stream frees its own slot, and a stream that is routed again has had one
        is_unstarted = effect.epoch.attempt == 1 and not stream.tokens
        may_wait = is_unstarted or bool(stream.state.excluded or stream.state.retries)
        if may_wait and not self._queue.has_turn(stream):
            self._queue.hold(stream)
            return Queued()
        is_busy = self._queue.busy_check(stream)
        if prompt.home and (leaving := self._find_leaving_home(stream, prompt, self._requirements(stream), is_busy)):
            return leaving
        search = _Search(self._table, prompt, is_busy, may_wait)
        route = self._route(stream, effect, prompt.policy, search.try_pass_over)
        if isinstance(route, NoRoute):
            return self._find_fallback(stream, effect) or route
        if prompt.home and self._wait_out_stall(stream, prompt, prompt.home, route):
            return Queued()
        if search.full and search.try_pass_over(route.decoder):
            self._wait_for_room(stream, prompt, next(iter(search.full.values())), search.busy)
            return Queued()
        if not (may_wait and search.busy):
            return route
        if route.is_busy(is_busy):
            if self._table.candidates().mixed and not stream.caller.pin:
                self._switch_variant(stream, self._find_free_route(stream, is_busy))
            self._queue.hold(stream)
            return Queued()
        if route.is_busy(prompt.must_follow_slices):
            self._queue.hold(stream, line=Line.PREFILL)
            return Queued()
        if self._queue.may_prefer(stream) and (preference := self._find_preference(stream, prompt, route, search.busy)):
            is_long = any(prompt.must_follow_slices(search.busy[launch]) for launch in preference.launches)
            self._queue.hold(stream, preference, Line.PREFILL if is_long else Line.SLOT)
            return Queued()
        return route

    def _wait_out_stall(self, stream: Stream, prompt: PrefixLookup, home: Replica, route: Route) -> bool:
        """Queue a step that would leave its cache only because of a stall, which may be over soon."""
        if route.decoder.launch == home.launch or not self._table.may_be_busy(home.launch):
            return False
        if not self._queue.may_prefer(stream):
            return False
        seconds = STALL_RELEASE_SECONDS + prompt.tokens / home.expected_rate  # about doubles its TTFT at worst
        self._queue.hold(stream, Preference(frozenset([home.launch]), seconds))
        return True

    def _wait_for_room(
        self, stream: Stream, prompt: PrefixLookup, full: Endpoint, busy: Mapping[str, Endpoint]
    ) -> None:
        """Queue a step apart from those that can use the slots of `full`. The `busy` workers have room for it."""
        if prompt.home and prompt.home.launch in busy:
            self._queue.hold(stream, Preference(frozenset([prompt.home.launch]), seconds=None))
            return
        self._queue.hold(stream, line=Line.PREFILL if busy else Line.TURN)
        if prompt.wait_turn(full):
            choice = structs.replace(prompt.choice(full), by="turn")
            stream.placement = structs.replace(stream.placement, routing=choice)
            self._registry.state_changed(stream)

    def is_leaving(self, launch: str) -> bool:
        """Return whether the launch is draining, but still gets the steps of its warm conversations."""
        return launch in self._conversations.leaving

    def _find_leaving_home(
        self, stream: Stream, prompt: PrefixLookup, requirements: Requirements, is_busy: IsBusy
    ) -> Route | None:
        """Return the draining worker that has the stream's conversation cached, if it can start the step now."""
        home = prompt.home
        if home is None or not self.is_leaving(home.launch):
            return None
        if self._table.may_be_busy(home.launch) or home.launch in self._isolation.find_barred_launches(stream):
            return None
        for endpoint in self._table.endpoints():
            if endpoint.launch == home.launch and compatible(endpoint, requirements) and not is_busy(endpoint):
                prompt.use_replica(endpoint, home)
                return Route(endpoint)
        return None

    def _find_preference(
        self, stream: Stream, prompt: PrefixLookup, route: Route, busy: Mapping[str, Endpoint]
    ) -> Preference | None:
        """Return the busy workers that cost less than the free `route`, the wait for them included."""
        free = route.prefill or route.decoder
        others = [endpoint for endpoint in busy.values() if endpoint.role is free.role]
        load = self._table.cluster_load.soon
        preferring = self._queue.preferring
        if stream.caller.options.session:
            home = prompt.policy([free, *others], load)
            if home is free or preferring[home.launch] >= home.max_queued:
                return None
            return Preference(frozenset([home.launch]), seconds=None)
        load_at_start = {
            endpoint.launch: min(load.get(endpoint.launch, 0), endpoint.max_running - 1) for endpoint in (free, *others)
        }
        free_cost, *costs = estimate_costs(prompt, [free, *others], load_at_start)
        savings = {endpoint.launch: free_cost - cost for endpoint, cost in zip(others, costs, strict=True)}
        best = sorted(savings, key=savings.__getitem__, reverse=True)[:MAX_PREFERRED]
        best = [launch for launch in best if savings[launch] >= max(MIN_SAVING_SECONDS, savings[best[0]] / 2)]
        if not best:
            return None
        streams_ahead = max(preferring[launch] for launch in best)
        running = sum(max(1, load.get(launch, 0)) for launch in best)
        wait = prompt.stream_seconds * (streams_ahead + 1) / running
        saving = savings[best[-1]]
        return Preference(frozenset(best), saving) if wait < saving else None

    def _find_fallback(self, stream: Stream, effect: ev.Dispatch) -> Route | None:
        """Look for another variant. Failing that, a pool's last groups still take what was admitted before a drain."""
        if not effect.recovering or effect.retry:
            return None
        if self._find_switchable_request(stream) and (other := self.alternative(stream, effect.exclude, urgent=True)):
            self._switch_variant(stream, other)
            return None
        if effect.epoch != FIRST or stream.state.retries:
            return None
        barred = self._isolation.find_barred_launches(stream)
        endpoints = [
            endpoint
            for endpoint in self._table.endpoints()
            if endpoint.state in (EndpointState.DRAINING, EndpointState.READY) and endpoint.launch not in barred
        ]
        workers = Candidates([dataclasses.replace(endpoint, state=EndpointState.READY) for endpoint in endpoints])
        route = workers.route(self._requirements(stream), self._table.cluster_load.load, ignore_caps=True)
        return route if isinstance(route, Route) else None

    def _find_free_route(self, stream: Stream, is_busy: IsBusy) -> Route | None:
        """Return workers of any variant that could start the stream now."""
        requirements = _for_any_variant(self._requirements(stream))
        route = self._table.candidates().route(requirements, self._table.cluster_load.load, is_busy=is_busy)
        return route if isinstance(route, Route) and not route.is_busy(is_busy) else None

    def _switch_variant(self, stream: Stream, route: Route | None) -> None:
        variant = stream.placement.revision, stream.placement.tokenizer_digest
        request = self._find_switchable_request(stream)
        if route is not None and route.decoder.variant != variant and request is not None and request.switch:
            request.switch(request, route.decoder.variant)

    def choose_variant(self, stream: Stream, *, has_one_choice: bool) -> Variant | None:
        """Route a new request as if all variants could take its prompt; most rollouts keep the tokenizer.

        A draining group takes only the first of several choices, so it must not decide their variant.
        """
        prompt = self.lookup(stream)
        model = stream.job.request.model
        if has_one_choice and prompt.home:
            is_busy = self._queue.slots.busy_check(model, stream.caller.tenant.priority)
            requirements = _for_any_variant(self._requirements(stream))
            if leaving := self._find_leaving_home(stream, prompt, requirements, is_busy):
                return leaving.decoder.variant
        route = self._table.candidates().route(
            Requirements(model),
            self._table.cluster_load.load,
            is_busy=prompt.must_wait_turn,
            soon=self._table.cluster_load.soon,
            policy=partial(self._share_with_new_groups, stream, prompt.policy),
        )
        return route.decoder.variant if isinstance(route, Route) else None

    def can_migrate(self, stream: Stream, group: str) -> bool:
        """Return whether another ready worker, of `group` if one is named, could run the stream to its end."""
        job = stream.job
        state = stream.state
        requirements = replace(
            self._requirements(stream),
            context_length=context_needed(job.sampling, job.prompt_tokens, state.committed),
            exclude_launches=frozenset((state.launch,)),
        )
        return isinstance(
            self._table.candidates().route(requirements, self._table.load, pin=group, ignore_caps=True), Route
        )

    def find_target(
        self, stream: Stream, prompt: PrefixLookup, exclude: tuple[str, ...], group: str, *, needs_room: bool = False
    ) -> Route | None:
        """Return the ready workers to prepare for a stream. Those without a slot or KV memory come last."""
        epoch = stream.state.epoch
        effect = ev.Dispatch(Epoch(epoch.term, epoch.attempt + 1), len(stream.tokens), exclude, recovering=True)
        stream.target_group = group
        is_busy = self._queue.busy_check(stream)

        def is_full(endpoint: Endpoint) -> bool:
            return is_busy(endpoint) or not prompt.fits_memory(endpoint)

        route = self._route(stream, effect, prompt.policy, is_full)
        if isinstance(route, NoRoute) or (needs_room and route.is_busy(is_full)):
            return None
        return route

    def _route(self, stream: Stream, effect: ev.Dispatch, policy: Policy, is_busy: IsBusy) -> Route | NoRoute:
        """Try the preferences first, and then only what the stream requires.

        Each one prevents an accident. After a failed KV transfer, the same half would fail the stream again and use up
        its migrations. A worker without a helpful capability would continue it with other sampling. One with a short
        context would cut its answer off.
        """
        epoch = effect.epoch
        exclude = effect.exclude
        recovering = effect.recovering
        retry = effect.retry
        requirements = self._requirements(stream)
        if epoch.attempt > 1 or epoch.term > 1 or any(self._isolation.find_barred_launches(stream)):
            requirements = self._retry_requirements(stream, exclude, recovering=recovering, retry=retry)
        # a stream that lost its worker waits for a ready group first, but a slow one is better than an error
        is_searching = recovering and not stream.state.launch
        is_overdue = is_searching and stream.context.now() - stream.state.searching_since >= stream.state.patience / 2
        pin = stream.target_group if recovering else stream.caller.pin
        workers = self._table.candidates()
        if self._table.trials and not recovering:
            policy = partial(self._share_with_new_groups, stream, policy)
        if is_searching and stream.tokens and (request_id := request_of(stream.id)):
            # The choices of a prompt stay together. Spread out, each could crash an engine of its own.
            policy = partial(by_session, stream.caller.options.session or f"{request_id} {stream.job.prompt_tokens}")
        about_prompt = stream.job.wants_prompt_logprobs and not stream.tokens  # pairs cannot give them
        eligible = workers.undivided(requirements.model) if about_prompt and not pin else workers
        find_route = partial(
            eligible.route,
            load=self._table.cluster_load.load,
            pin=pin,
            ignore_caps=not retry,
            last_resort=not recovering or is_overdue,
            is_busy=is_busy,
            soon=self._table.cluster_load.soon,
            policy=policy,
        )
        if not (recovering or pin) and (group := _find_untried_prompt(stream)):
            route = find_route(requirements, pin=group)
            if isinstance(route, Route):
                return route
        full_length = context_needed(stream.job.sampling, stream.job.prompt_tokens, len(stream.tokens))
        for launches in self._list_pair_exclusions(stream, requirements.exclude_launches) if recovering else ():
            route = find_route(replace(requirements, exclude_launches=launches), last_resort=False)
            if isinstance(route, Route) and route.checked:
                requirements = replace(requirements, exclude_launches=launches)
                break
        if is_searching and (others := self._list_unable_to_load(stream)):
            on_its_host = replace(requirements, exclude_launches=requirements.exclude_launches | others)
            route = find_route(replace(on_its_host, context_length=full_length), last_resort=False)
            if isinstance(route, Route) and not route.is_busy(is_busy):
                requirements = on_its_host
        if stream.tokens and (helpful := preferred(stream.job.sampling)):
            best = replace(requirements, context_length=full_length, capabilities=requirements.capabilities | helpful)
            route = find_route(best, last_resort=False)
            if isinstance(route, Route):
                return route
        if full_length > max(requirements.context_length, workers.shortest):
            route = find_route(replace(requirements, context_length=full_length), last_resort=False)
            # a shorter context could cut the answer off, so it is only for what the longer ones cannot hold
            waiting = self._queue.queued_by_model().get(requirements.model, 0)
            if isinstance(route, Route):
                may_wait = recovering or waiting < route.decoder.max_queued
                if may_wait or not route.is_busy(is_busy):
                    return route
        return find_route(requirements)

    def _share_with_new_groups(
        self, stream: Stream, policy: Policy, endpoints: Sequence[Endpoint], load: Mapping[str, float]
    ) -> Endpoint:
        choice = policy(endpoints, load)
        if (share := self._table.trials.get(choice.pool)) is None:
            return choice
        return share.choose(choice, policy, endpoints, load, self.lookup(stream), stream.context.now())

    def _list_unable_to_load(self, stream: Stream) -> frozenset[str]:
        """Return the other launches, if some can load the context of a lost stream from the memory of its host."""
        tokens = stream.job.prompt_tokens + len(stream.tokens)
        able = {
            endpoint.launch
            for endpoint in self._table.endpoints()
            if endpoint.node == stream.placement.node and endpoint.role is Role.UNIFIED
            if (record := self._table.record(endpoint.launch)) and record.kv_in_memory
            if is_costly(tokens, self._table.prefixes[endpoint.launch][0].expected_rate)
        }
        return frozenset(endpoint.launch for endpoint in self._table.endpoints()) - able if able else frozenset()

    def _list_pair_exclusions(self, stream: Stream, excluded: frozenset[str]) -> list[frozenset[str]]:
        """Return the exclusions to try after a failed transfer. Either half may be at fault, so both come first."""
        placement = stream.placement
        if placement.transfer is None or not placement.transfer.failed:
            return []
        pair = {placement.transfer.source, placement.launch}
        others = excluded - pair | frozenset(self._isolation.find_barred_launches(stream))
        return [others | pair, others | {placement.transfer.source}, others | {placement.launch}]

    def _retry_requirements(
        self, stream: Stream, exclude: tuple[str, ...], *, recovering: bool, retry: bool
    ) -> Requirements:
        """Return what the worker of a later attempt must be."""
        return replace(
            self._requirements(stream),
            exclude_launches=frozenset((*exclude, *self._isolation.find_barred_launches(stream))),
            avoid_node=stream.placement.node if recovering and not retry else "",
        )

    def alternative(self, stream: Stream, exclude: tuple[str, ...], *, urgent: bool) -> Route | None:
        """Return the ready workers that the stream could move to now; full ones count only if it is `urgent`."""
        requirements = self._retry_requirements(stream, exclude, recovering=True, retry=False)
        if stream.state.restartable:
            requirements = replace(requirements, capabilities=requirements.capabilities & ROUTE_CAPABILITIES)
        route = self._table.candidates().route(requirements, self._table.cluster_load.load, ignore_caps=urgent)
        if isinstance(route, NoRoute) and self._find_switchable_request(stream):
            requirements = _for_any_variant(requirements)
            route = self._table.candidates().route(requirements, self._table.cluster_load.load, ignore_caps=urgent)
        return None if isinstance(route, NoRoute) else route

    def restart_helps(self, stream: Stream, effect: ev.Dispatch) -> bool:
        """Return whether a stream that found no worker to restore its state could start again on another."""
        if effect.to or not (stream.tokens and stream.state.restartable and required(stream.job.sampling)):
            return False
        return self.alternative(stream, effect.exclude, urgent=True) is not None

    def _find_switchable_request(self, stream: Stream) -> ClientRequest | None:
        """Return the stream's request if it has no token yet, so that it can be prepared again for another variant."""
        client_request = None if stream.tokens else self._requests.find(stream.id)
        if client_request is None or client_request.switch is None:
            return None
        return None if any(choice.tokens for choice in client_request.streams) else client_request

    def _requirements(self, stream: Stream) -> Requirements:
        """Return what every worker of the stream must offer."""
        job = stream.job
        # with a recovery contract, some group had the adapter, even if none is available now
        needs_adapter = stream.contract in CONTINUED or self._table.has_adapter(job.request.model, job.adapter)
        capabilities = required(job.sampling) if stream.tokens else NO_CAPABILITIES
        if job.request.parser_state:
            capabilities |= ROUTE_CAPABILITIES
        return Requirements(
            model=job.request.model,
            revision=stream.placement.revision,
            tokenizer_digest=stream.placement.tokenizer_digest,
            context_length=context_needed(job.sampling, job.prompt_tokens, len(stream.tokens), at_least=True),
            deterministic=stream.contract is Contract.EXACT,
            adapter=job.adapter if needs_adapter else "",
            engine_version=stream.placement.engine_version,
            capabilities=capabilities,
            relayed_route=job.relayed_route,
        )

    def any_worker(self, requirements: Requirements, pin: str = "") -> EndpointRecord | None:
        """Return the least loaded worker, for a request that is not a stream.

        A draining one is the last resort: the output of the last group of a revision may still have to be parsed.
        """
        endpoints = [endpoint for endpoint in self._table.endpoints() if not pin or endpoint.group == pin]
        worker = pick(endpoints, requirements, self._table.cluster_load.soon, ignore_caps=True, last_resort=True)
        if not isinstance(worker, NoRoute):
            return self._table.record(worker.launch)
        draining = (
            endpoint
            for endpoint in endpoints
            if endpoint.state is EndpointState.DRAINING and endpoint.launch not in requirements.exclude_launches
        )
        return next(
            (self._table.record(endpoint.launch) for endpoint in draining if compatible(endpoint, requirements)), None
        )


def _find_untried_prompt(stream: Stream) -> str:
    """Return the group that prefills a later choice's prompt, or "". Spread out, a bad prompt would crash them all."""
    first = stream.first_choice
    if first is None or first.tokens or not (first.attempt or first.preparation) or first.placement.routing is None:
        return ""
    return first.placement.routing.group


def _for_any_variant(requirements: Requirements) -> Requirements:
    return replace(requirements, revision="", tokenizer_digest="", engine_version="", capabilities=NO_CAPABILITIES)
