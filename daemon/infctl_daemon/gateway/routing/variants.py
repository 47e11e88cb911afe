"""The variants (revision and tokenizer) that serve a model, and which of them a new request should try first."""

import random
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from infctl.domain.model import CHAT, Endpoint, EndpointState, Role, Variant
from infctl.domain.request.events import ErrorType
from infctl.domain.routing.candidates import Candidates
from infctl.domain.routing.pairs import answering, by_variant, longest_context
from infctl.domain.routing.selection import NoRoute, why_not
from infctl.store.records.cluster import EndpointRecord, HttpOptions, StreamRecord
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.routing.table import RoutingTable


class NoWorkerForTakeover(ClientError):
    """A stored stream cannot be rebuilt until `model` has a worker again, and its client may wait for that."""

    def __init__(self, model: str) -> None:
        super().__init__(*why_not(NoRoute.UNKNOWN_MODEL, model, known=True))
        self.model = model


class Variants:
    """Caches what it derives from the routing table until the candidates change."""

    def __init__(self, table: RoutingTable) -> None:
        self._table = table
        self._candidates: Candidates | None = None
        self._cache: dict[tuple[str, str], list[ServedVariant]] = {}

    def of(self, model: str, pin: str = "") -> Sequence[ServedVariant]:
        """Return the variants that can take new requests, the least loaded first. `pin`: in this group only."""
        candidates = self._table.candidates()
        if candidates is not self._candidates:
            self._candidates = candidates
            self._cache = {}
        if (variants := self._cache.get((model, pin))) is None:
            endpoints = answering((endpoint for endpoint in candidates.endpoints if endpoint.model == model), pin)
            variants = [self._describe_variant(members) for members in by_variant(endpoints).values()]
            if variants:  # misses are not cached: clients may send any name
                self._cache[model, pin] = variants
        return variants if len(variants) < 2 else sorted(variants, key=self._rank)

    def of_draining(self, model: str, variant: Variant | None) -> list[ServedVariant]:
        """Return the variant if only draining groups have it. These still take the steps of warm conversations."""
        members = [other for other in self._table.endpoints() if (other.model, other.variant) == (model, variant)]
        is_draining = members and all(endpoint.state is EndpointState.DRAINING for endpoint in members)
        return [self._describe_variant(members)] if is_draining else []

    def best(self, model: str) -> ServedVariant:
        """Return the variant that a new request would try first. Raises ClientError."""
        if not (variants := self.of(model)):
            raise self.unavailable(model)
        return variants[0]

    def unavailable(self, model: str) -> ClientError:
        """Return the error for a model without a variant."""
        error, message = why_not(NoRoute.UNKNOWN_MODEL, model, known=self._table.serves(model))
        return ClientError(error, message, param="model" if error is ErrorType.MODEL_NOT_FOUND else None)

    def of_stream(self, stream: StreamRecord, *, ended: bool) -> ServedVariant:
        """Return the variant that a stored stream began on. One that has ended needs only its tokenizer.

        Raises ClientError.
        """
        table = self._table
        digest = stream.tokenizer_digest
        endpoints = [endpoint for endpoint in table.endpoints() if endpoint.model == stream.model]
        readable = [endpoint for endpoint in endpoints if digest in ("", endpoint.tokenizer_digest)]
        revision = resolve_legacy(stream.revision, filter(None, (table.record(each.launch) for each in readable)))
        if variants := by_variant(endpoint for endpoint in readable if revision in ("", endpoint.revision)):
            return self._describe_variant(next(iter(variants.values())))
        if ended and endpoints and (tokenizer := table.tokenizer(digest)) is not None:
            record = self._describe_variant((readable or endpoints)[:1]).record
            return ServedVariant(replace(record, revision=stream.revision, tokenizer_digest=digest), tokenizer)
        if endpoints:
            message = f"no ready group serves revision {stream.revision[:16]} of {stream.model} now"
            raise ClientError(ErrorType.UNAVAILABLE, message)
        if any(pool.launch_wait for pool in table.pools_of(stream.model)):
            raise NoWorkerForTakeover(stream.model)
        raise self.unavailable(stream.model)

    def _describe_variant(self, endpoints: Sequence[Endpoint]) -> ServedVariant:
        """Describe endpoints of one variant by a record that has the longest context among them."""
        lead = max(endpoints, key=lambda endpoint: (endpoint.role is not Role.PREFILL, endpoint.context_length))
        record = self._table.record(lead.launch)
        tokenizer = self._table.tokenizer(lead.tokenizer_digest)
        assert record is not None and tokenizer is not None  # it is routable
        # A launch may not know the engine's special tokens. Its prompts must not differ for that.
        records = (record, *(self._table.record(endpoint.launch) for endpoint in endpoints))
        with_affixes = next((other for other in records if other and other.prompt_affixes is not None), record)
        record = replace(
            record,
            http_options=_shared_options([other.http_options for other in records if other]),
            eos_ids=with_affixes.eos_ids,
            prompt_affixes=with_affixes.prompt_affixes,
            context_length=longest_context(endpoints) or lead.context_length,
            deterministic=any(endpoint.deterministic for endpoint in endpoints),
        )
        shortest = min(endpoint.context_length for endpoint in endpoints)
        has_chat_layer = all(CHAT in endpoint.capabilities for endpoint in endpoints)
        return ServedVariant(record, tokenizer, endpoints, shortest, has_chat_layer=has_chat_layer)

    def _rank(self, served: ServedVariant) -> tuple[bool, bool, float, float]:
        """Rank by utilisation. Ties are drawn by capacity, so that an idle pool uses all variants."""
        ready = [
            endpoint
            for endpoint in served.endpoints
            if endpoint.state is EndpointState.READY and endpoint.role is not Role.PREFILL
        ]
        active = [endpoint for endpoint in ready if not endpoint.standby]
        capacity = max(1, sum(endpoint.capacity for endpoint in active))
        load = sum(self._table.cluster_load.soon.get(endpoint.launch, 0) for endpoint in active)
        return not ready, not active, load / capacity, random.expovariate(capacity)


def _shared_options(options: Sequence[HttpOptions]) -> HttpOptions:
    """Return the first group's options, without what another group would fail on, as during a rollout."""
    return replace(
        options[0],
        logit_processors=all(other.logit_processors for other in options),
        labels=[label for label in options[0].labels if all(label in other.labels for other in options)],
    )


def resolve_legacy(revision: str, records: Iterable[EndpointRecord]) -> str:
    """Return the content revision for a stream that 0.1.0 stored under a legacy one, or else `revision` itself.

    A fine-tune may have the legacy revision of its base model, so it must stand for a single content revision.
    """
    revisions = {record.revision for record in records if revision in (record.revision, record.legacy_revision)}
    return revisions.pop() if revision and len(revisions) == 1 else revision
