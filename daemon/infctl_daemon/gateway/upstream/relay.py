"""Builds the engine request for a relayed job, and reads its response as `RelayFrame`s.

Embeddings and reranking go straight to their routes, so they also work without the plugin.
"""

from typing import Any

import msgspec

from infctl.domain.engine.embedding import TASK_PATHS
from infctl.domain.request.trace_context import TraceParent
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.request.generation import GenerationJob
from infctl_daemon.gateway.upstream.connection import EngineConnection
from infctl_daemon.gateway.upstream.frames import Frame, FrameReader
from infctl_daemon.gateway.upstream.request import http_request
from infctl_engine.relay_protocol import RELAY_PATH, RelayFrame, RelayRequest

MAX_RESPONSE_BYTES = 512 << 20  # 2,048 vectors of 4,096 numbers take about 170 MiB
TOO_LARGE = f"the response is larger than {MAX_RESPONSE_BYTES >> 20} MiB; send fewer inputs"


class _Usage(msgspec.Struct):
    prompt_tokens: int = 0


class _Embeddings(msgspec.Struct):
    usage: _Usage


class _Score(msgspec.Struct):
    meta_info: _Usage | None = None


_decode_embeddings = msgspec.json.Decoder(_Embeddings | list[_Score]).decode
_decode_frame = msgspec.json.Decoder(RelayFrame).decode


def encode_relayed(
    job: GenerationJob, worker: EndpointRecord, api_key: str, trace: TraceParent | None
) -> tuple[bytes, FrameReader]:
    """Return the HTTP request for one worker, and the reader of its response."""
    relayed = job.request.relayed
    fields: dict[str, Any] = dict(relayed.fields)
    path = TASK_PATHS.get(job.sampling.task)
    if path or "model" in fields:
        fields["model"] = worker.model
    if path:
        if job.adapter:
            fields["lora_path"] = job.adapter
        payload = http_request(worker.url, api_key, msgspec.json.encode(fields), trace, path)
        return payload, _EmbeddingReader(worker.vocab_size)
    request = RelayRequest(
        route=relayed.route,
        query=relayed.query,
        content_type=relayed.content_type,
        body=msgspec.json.encode(fields) if relayed.raw is None else relayed.raw,
        vocab_size=worker.vocab_size,
        max_batch=max(1, min(worker.max_running, worker.max_queued // 2)),  # others, and the canary, get their turn
        max_choices=worker.max_running + worker.max_queued,
        deterministic=worker.deterministic,
        cache_salt=worker.cache_salt,
        adapter=job.adapter,
    )
    payload = http_request(worker.url, api_key, msgspec.json.encode(request), trace, RELAY_PATH)
    return payload, _RelayReader(worker.vocab_size)


class ResponsePart(Frame, kw_only=True):
    part: RelayFrame


class _RelayReader(FrameReader):
    __slots__ = ()

    def _decode(self, data: bytes) -> Frame:
        return ResponsePart(0, [], None, part=_decode_frame(data))


class _EmbeddingReader(FrameReader):
    """Reads only the token count, and skips the vectors."""

    __slots__ = ()

    def _decode(self, data: bytes) -> Frame:
        response = _decode_embeddings(data)
        if isinstance(response, list):
            tokens = sum(score.meta_info.prompt_tokens for score in response if score.meta_info)
        else:
            tokens = response.usage.prompt_tokens
        part = RelayFrame(status=200, content_type="application/json", body=data, is_last=True, prompt_tokens=tokens)
        return ResponsePart(0, [], None, part=part)


class RelayConnection(EngineConnection):
    """The whole body of an embedding or rerank response is its only frame."""

    @property
    def _is_whole(self) -> bool:
        return self._status == 200 and isinstance(self.frames, _EmbeddingReader)

    def on_body(self, data: bytes) -> None:
        if not self._is_whole:
            super().on_body(data)
            return
        self._buffer += data
        if len(self._buffer) > MAX_RESPONSE_BYTES:
            self._buffer.clear()
            self._status = 400  # another worker would send as much
            self._end(True, TOO_LARGE)

    def on_message_complete(self) -> None:
        if self._is_whole:
            body = bytes(self._buffer)
            self._buffer.clear()
            self._handle_frame(body)
        super().on_message_complete()
