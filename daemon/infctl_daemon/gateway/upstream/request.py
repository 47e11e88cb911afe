"""Builds the engine request for an attempt: always streamed, and with token ids."""

import hashlib
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import msgspec

from infctl.config.host_address import in_url
from infctl.domain.model import FRAMES, PACKED_IDS
from infctl.domain.request.replay import Continue
from infctl.domain.request.trace_context import TraceParent
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.upstream.frames import CumulativeReader, FrameReader, IncrementalReader
from infctl_engine.protocol import GENERATE_PATH, OPTIONS_FIELD, Options, pack_ids

NO_TRANSFER = {"bootstrap_host": "2.2.2.2", "bootstrap_room": 0}  # SGLang's marker, not an address that it contacts
_encode = msgspec.json.Encoder().encode


class EngineRequest(NamedTuple):
    """A request to generate, with the arguments of `request_body`."""

    rid: str
    ids: Sequence[int]
    sampling: dict[str, Any]
    plan: Continue
    extra: dict[str, Any]
    trace: TraceParent | None = None

    def encode(self, worker: EndpointRecord, api_key: str, options: Options) -> tuple[bytes, FrameReader]:
        """Return the HTTP request for one worker, and the reader of its response."""
        frames: FrameReader
        ids = self.ids
        if FRAMES in worker.capabilities:
            if PACKED_IDS in worker.capabilities:
                options = msgspec.structs.replace(options, packed_ids=pack_ids(ids).tobytes())
                ids = ()
            path = GENERATE_PATH
            fields = {**self.extra, OPTIONS_FIELD: options}
            frames = IncrementalReader(worker.vocab_size, self.rid, parsed=bool(options.parser_state))
        else:
            path = "/generate"
            fields = self.extra
            frames = CumulativeReader(worker.vocab_size, keep_meta=options.always_meta)
        body = request_body(self.rid, ids, self.sampling, self.plan, fields, worker.cache_salt)
        return http_request(worker.url, api_key, body, self.trace, path), frames


@lru_cache(1024)
def address(url: str) -> tuple[str, int]:
    """Return an endpoint's host and port."""
    parts = urlsplit(url)
    return parts.hostname or "127.0.0.1", parts.port or 80


def http_request(
    url: str, api_key: str, body: bytes, trace: TraceParent | None = None, path: str = "/generate"
) -> bytes:
    """Return a POST of `body`, with an optional trace context."""
    host, port = address(url)
    headers = f"authorization: Bearer {api_key}\r\n" if api_key else ""
    if trace is not None:
        headers += f"traceparent: {trace}\r\n" + (f"tracestate: {trace.state}\r\n" if trace.state else "")
    return (
        f"POST {path} HTTP/1.1\r\nhost: {in_url(host)}:{port}\r\ncontent-type: application/json\r\n"
        f"content-length: {len(body)}\r\n{headers}\r\n"
    ).encode("latin-1") + body


def request_body(
    rid: str, ids: Sequence[int], sampling: dict[str, Any], plan: Continue, extra: dict[str, Any], endpoint_salt: str
) -> bytes:
    """Return the JSON body. `sampling` and `extra` come from the client; `plan` depends on the tokens so far."""
    sampling = {**sampling, "max_new_tokens": plan.max_new, "min_new_tokens": plan.min_new}
    if plan.logit_bias:
        sampling["logit_bias"] = {str(token): bias for token, bias in plan.logit_bias}
    if plan.carried:
        sampling["custom_params"] = {**(sampling.get("custom_params") or {}), "infctl_k": plan.carried}
    body = {**extra, "rid": rid, "input_ids": list(ids), "sampling_params": sampling, "stream": True}
    body.pop("cache_salt", None)
    if salt := cache_salt(endpoint_salt, extra):
        body["cache_salt"] = salt
    return _encode(body)


def cache_salt(endpoint_salt: str, extra: dict[str, Any]) -> str:
    """Return the salt that the engine gets. A client's is hashed, so that it cannot forge another endpoint's."""
    if client_salt := extra.get("cache_salt"):
        return "client-" + hashlib.sha256(_encode([endpoint_salt, client_salt])).hexdigest()
    return endpoint_salt


def bootstrap_fields(prefill: EndpointRecord, room: int) -> dict[str, Any]:
    """Return the fields by which the two halves of a pair find each other."""
    return {
        "bootstrap_host": urlsplit(prefill.url).hostname,
        "bootstrap_port": prefill.bootstrap_port,
        "bootstrap_room": room,
    }
