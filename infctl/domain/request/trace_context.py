"""Parses the `traceparent` header (W3C Trace Context, level 1) and derives trace and span ids.

Invariant: a formatted header is always well-formed, whatever the client sent.
"""

import re
from dataclasses import dataclass
from hashlib import blake2b

_PARENT = re.compile(r"([0-9a-f]{2})-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(-.*)?")
_STATE = re.compile(r"[\x20-\x7e]{1,512}")


@dataclass(frozen=True, slots=True)
class TraceParent:
    """Lower-case hex ids: 32 digits for the trace, 16 for the parent span. `state` is `tracestate`, passed through."""

    trace: str
    span: str
    sampled: bool
    state: str = ""

    def __str__(self) -> str:
        return f"00-{self.trace}-{self.span}-{self.sampled:02x}"


def read_traceparent(text: str, state: str = "") -> TraceParent | None:
    """Parse the header; return None if it is invalid, so that a new trace starts as the standard requires."""
    match = _PARENT.fullmatch(text)
    if match is None:
        return None
    version, trace, span, flags, extra_fields = match.groups()
    if version == "ff" or (version == "00" and extra_fields) or not int(trace, 16) or not int(span, 16):
        return None
    return TraceParent(trace, span, bool(int(flags, 16) & 1), state if _STATE.fullmatch(state) else "")


def trace_of(request: str) -> str:
    """Derive the id of a new trace from the request id."""
    return blake2b(request.encode(), digest_size=16, person=b"infctl trace").hexdigest()


def span_of(*subject: object) -> str:
    """Derive a span id from its subject, so that every process computes the same one."""
    return blake2b("/".join(map(str, subject)).encode(), digest_size=8, person=b"infctl span").hexdigest()


def in_share(trace: str, ratio: float) -> bool:
    """Decide whether to sample the trace, from the id's last 8 bytes like OpenTelemetry's TraceIdRatioBased."""
    return int(trace[16:], 16) < round(ratio * 2**64)
