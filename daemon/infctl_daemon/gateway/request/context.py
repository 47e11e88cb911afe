"""The parts of a request outside its body: the client's identity, limits, options and trace context."""

from collections.abc import Sequence
from dataclasses import replace

from aiohttp import web

from infctl.domain.request.trace_context import TraceParent, read_traceparent
from infctl.domain.routing.queues.admission import RANK
from infctl.domain.routing.tenant import Tenant
from infctl.domain.value import value
from infctl_daemon.gateway.auth.principal import ANYONE, Principal, principal_of
from infctl_daemon.gateway.auth.rate_limit import QuotaReservation, RateLimiter, rate_limiter_of
from infctl_daemon.gateway.request.generation import GenerationJob
from infctl_daemon.gateway.request.options import RequestOptions, read_options

BODY = web.RequestKey("body", bytes)
# set for a request that has waited for a launch
DEADLINE_START = web.RequestKey("deadline_start", float)
REQUEST_ID = web.RequestKey("request_id", str)  # from when a keep-alive or a key names it until it has streams


@value
class RequestContext:
    """`pin` is the only group allowed at admission; a failover ignores it. `reservation` is the reserved quota."""

    principal: Principal = ANYONE
    options: RequestOptions = RequestOptions()
    pin: str = ""
    rate_limiter: RateLimiter = RateLimiter()
    reservation: QuotaReservation | None = None
    trace: TraceParent | None = None

    @property
    def tenant(self) -> Tenant:
        return Tenant(RANK[self.options.priority], self.principal.name, self.principal.weight)

    def with_quota(self, jobs: Sequence[GenerationJob]) -> RequestContext:
        """Return a copy with quota reserved for `jobs`. Raises ClientError (429)."""
        reservation = self.rate_limiter.reserve(
            [(job.prompt_tokens, job.sampling.max_new, job.request.max_new is not None) for job in jobs]
        )
        return self if reservation is None else replace(self, reservation=reservation)


def context_of(request: web.Request, recovery: str | None = None) -> RequestContext:
    """Build the context. `recovery` is the body's field. Raises ClientError naming the invalid header."""
    headers = request.headers
    options = read_options(headers, recovery)
    parent = headers.get("traceparent")
    trace = read_traceparent(parent, headers.get("tracestate", "")) if parent else None
    pin = headers.get("x-infctl-group", "")
    return RequestContext(principal_of(request), options, pin, rate_limiter_of(request), trace=trace)
