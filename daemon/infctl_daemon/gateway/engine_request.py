"""What an engine is sent for an attempt: always its own `/generate`, with ids, as a stream."""

from __future__ import annotations

import hashlib
from functools import lru_cache
from typing import Any
from urllib.parse import urlsplit

import msgspec

from infctl.domain.replay import Continue
from infctl.domain.trace_context import TraceParent

_encode = msgspec.json.Encoder().encode


@lru_cache(1024)
def address(url: str) -> tuple[str, int]:
    """Host and port of an endpoint."""
    at = urlsplit(url)
    return at.hostname or "127.0.0.1", at.port or 80


def request_head(host: str, path: str, api_key: str, length: int, trace: TraceParent | None = None) -> bytes:
    """The head of a POST with a JSON body of `length` bytes; `trace` is the engine's place in the client's trace."""
    auth = f"authorization: Bearer {api_key}\r\n" if api_key else ""
    if trace is not None:
        auth += f"traceparent: {trace}\r\n" + (f"tracestate: {trace.state}\r\n" if trace.state else "")
    return (
        f"POST {path} HTTP/1.1\r\nhost: {host}\r\ncontent-type: application/json\r\n"
        f"content-length: {length}\r\n{auth}\r\n"
    ).encode("latin-1")


def request_body(
    rid: str, ids: list[int], sampling: dict[str, Any], plan: Continue, extra: dict[str, Any], endpoint_salt: str
) -> bytes:
    """`sampling` and `extra` are the client's own fields; `plan` has what depends on the tokens so far."""
    sampling = {**sampling, "max_new_tokens": plan.max_new, "min_new_tokens": plan.min_new}
    if plan.logit_bias:
        sampling["logit_bias"] = {str(token): bias for token, bias in plan.logit_bias}
    body = {**extra, "rid": rid, "input_ids": ids, "sampling_params": sampling, "stream": True}
    if client_salt := body.pop("cache_salt", None):
        # Hashed even where the endpoint has no salt: a client must not be able to spell another endpoint's.
        body["cache_salt"] = "client-" + hashlib.sha256(_encode([endpoint_salt, client_salt])).hexdigest()
    elif endpoint_salt:
        body["cache_salt"] = endpoint_salt
    return _encode(body)
