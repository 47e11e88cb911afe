"""The variants (revision and tokenizer) that serve a model, and which of them a new request should try first."""

from __future__ import annotations

import random
from collections.abc import Sequence

from msgspec.structs import replace

from infctl.domain.model import Endpoint, EndpointState, Role
from infctl.domain.pairs import answering, by_variant, longest_context
from infctl.domain.request_events import ErrorType
from infctl.domain.roster import Roster
from infctl.domain.routing import NoRoute, why_not
from infctl.store.records import StreamRecord
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.order import Served
from infctl_daemon.gateway.table import Table


class Variants:
    """Caches what it derives from the routing table for as long as the roster stays the same."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self._roster: Roster | None = None
        self._known: dict[tuple[str, str], list[Served]] = {}

    def of(self, model: str, pin: str = "") -> Sequence[Served]:
        """Return the variants that can take new requests, the least loaded first. `pin`: in this group only."""
        roster = self._table.roster()
        if roster is not self._roster:
            self._roster, self._known = roster, {}
        if (found := self._known.get((model, pin))) is None:
            endpoints = answering((e for e in roster.endpoints if e.model == model), pin)
            found = [self._served(some) for some in by_variant(endpoints).values()]
            if found:  # clients may name anything
                self._known[model, pin] = found
        return found if len(found) < 2 else sorted(found, key=self._rank)

    def unavailable(self, model: str) -> ClientError:
        """Return the error for a model without a variant."""
        error, message = why_not(NoRoute.UNKNOWN_MODEL, model, known=self._table.serves(model))
        return ClientError(error, message, param="model" if error is ErrorType.MODEL_NOT_FOUND else None)

    def of_stream(self, stream: StreamRecord, *, ended: bool) -> Served:
        """Return the variant that a stored stream began on. One that has ended needs only its tokenizer.

        Raises ClientError.
        """
        table, digest = self._table, stream.tokenizer_digest
        endpoints = [e for e in table.endpoints() if e.model == stream.model]
        readable = [e for e in endpoints if digest in ("", e.tokenizer_digest)]
        began = table.record(stream.launch)
        revision = table.revisions.resolve_stored(stream.revision, began.tokenizer if began else "")
        if found := by_variant(e for e in readable if revision in ("", e.revision)):
            return self._served(next(iter(found.values())))
        if ended and endpoints and (tokenizer := table.tokenizer(digest)) is not None:
            record = self._served((readable or endpoints)[:1]).record
            return Served(replace(record, revision=stream.revision, tokenizer_digest=digest), tokenizer)
        if endpoints:
            message = f"no ready group serves revision {stream.revision[:16]} of {stream.model} now"
            raise ClientError(ErrorType.UNAVAILABLE, message)
        raise self.unavailable(stream.model)

    def _served(self, endpoints: Sequence[Endpoint]) -> Served:
        """Describe endpoints of one variant by a record that has the longest context among them."""
        lead = max(endpoints, key=lambda e: (e.role is not Role.PREFILL, e.context_length))
        record, tokenizer = self._table.record(lead.launch), self._table.tokenizer(lead.tokenizer_digest)
        assert record is not None and tokenizer is not None  # it is routable
        record = replace(
            record,
            revision=lead.revision,
            context_length=longest_context(endpoints) or lead.context_length,
            deterministic=any(e.deterministic for e in endpoints),
        )
        return Served(record, tokenizer, endpoints, min(e.context_length for e in endpoints))

    def _rank(self, served: Served) -> tuple[bool, float, float]:
        """Order by the share of capacity in use. Ties are drawn by capacity, so that an idle pool uses all variants."""
        ready = [e for e in served.endpoints if e.state is EndpointState.READY and e.role is not Role.PREFILL]
        capacity = max(1, sum(e.capacity for e in ready))
        load = sum(self._table.crowd.soon.get(e.launch, 0) for e in ready)
        return not ready, load / capacity, random.expovariate(capacity)
