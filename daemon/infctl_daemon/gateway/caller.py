"""One client's request beside its body: who asks, what is wished of the gateway itself, and the group it is tied to."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from aiohttp import web

from infctl.domain.trace_context import TraceParent, read_traceparent
from infctl.domain.value import value
from infctl_daemon.gateway.allowance import Allowance, Claim, allowance_of
from infctl_daemon.gateway.asked import Job
from infctl_daemon.gateway.principal import ANYONE, Principal, principal_of
from infctl_daemon.gateway.wishes import Wishes, read_wishes


@value
class Caller:
    """`pin`: only this group will do at admission; a fault releases the stream from it. `claim`: what each answer has
    taken of the caller's limits. `trace`: where the client's own trace stands, if it has one."""

    who: Principal = ANYONE
    wishes: Wishes = Wishes()
    pin: str = ""
    allowance: Allowance = Allowance()
    claim: Claim | None = None
    trace: TraceParent | None = None

    def claiming(self, jobs: Sequence[Job]) -> Caller:
        """The same, once its limits have room for these answers. Raises ClientError (429)."""
        claim = self.allowance.claim(jobs)
        return self if claim is None else replace(self, claim=claim)


def caller_of(request: web.Request, recovery: str | None = None) -> Caller:
    """`recovery` is the body's own field. Raises ClientError with the header at fault."""
    headers = request.headers
    wishes = read_wishes(headers, recovery)
    parent = headers.get("traceparent")
    trace = read_traceparent(parent, headers.get("tracestate", "")) if parent else None
    pin = headers.get("x-infctl-group", "")
    return Caller(principal_of(request), wishes, pin, allowance_of(request), trace=trace)
