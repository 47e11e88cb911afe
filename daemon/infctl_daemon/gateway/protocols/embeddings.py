"""`/v1/embeddings` and `/v1/rerank`. The known fields go to one worker, and its response to the client unchanged."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, TypeVar

import msgspec

from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.protocols.sse import ChoiceEncoder, ResponseEncoder, data
from infctl_daemon.gateway.protocols.usage import Usage
from infctl_daemon.gateway.request.generation import GenerationJob, GenerationRequest, RequestBatch
from infctl_daemon.gateway.request.media import AllowedHosts, checked_media
from infctl_daemon.gateway.request.size_limits import MAX_NAME, check_at_most
from infctl_daemon.gateway.request.tokenize import MAX_TEXTS

Content = str | list[dict[str, Any]]
_MEDIA = {"image": "image_data", "image_url": "image_data", "video": "video_data", "video_url": "video_data"}


class _Body(msgspec.Struct, kw_only=True):
    model: Annotated[str, msgspec.Meta(max_length=MAX_NAME)] | None = None


class EmbeddingsBody(_Body, kw_only=True):
    input: str | list[str | int | list[int] | dict[str, str | None]]
    encoding_format: str | None = None
    dimensions: int | None = None
    lora_path: str | list[str | None] | None = None
    embed_override_token_id: int | None = None
    embed_overrides: list[list[list[float]] | None] | None = None


class RerankBody(_Body, kw_only=True):
    query: Content
    documents: list[Content]
    instruct: str | None = None
    top_n: int | None = None
    return_documents: bool | None = None


Body = TypeVar("Body", bound=_Body)


def read_embeddings(raw: bytes, hosts: AllowedHosts) -> RequestBatch:
    """Raises ClientError."""
    body = _decode(raw, EmbeddingsBody)
    if not body.input:
        raise invalid("input cannot be empty", "input")
    if isinstance(body.input, list):
        if len(set(map(type, body.input))) > 1 or [] in body.input:
            raise invalid("the items of input must be of one type, and not empty", "input")
        if not isinstance(body.input[0], int):
            check_at_most(len(body.input), MAX_TEXTS, "inputs", "input")
            _check_media(body.input, hosts)
    return _make_batch(body)


def read_rerank(raw: bytes, hosts: AllowedHosts) -> RequestBatch:
    """Raises ClientError."""
    body = _decode(raw, RerankBody)
    check_at_most(len(body.documents), MAX_TEXTS, "documents", "documents")
    for content in (body.query, *body.documents):
        if isinstance(content, list):
            _check_media(content, hosts)
    return _make_batch(body)


def _decode(raw: bytes, kind: type[Body]) -> Body:
    try:
        return msgspec.json.decode(raw, type=kind)
    except (msgspec.MsgspecError, ValueError) as error:
        raise invalid(f"invalid body: {error}") from None


def _check_media(parts: Sequence[object], hosts: AllowedHosts) -> None:
    for part in parts:
        if isinstance(part, dict):
            for name in part.keys() & _MEDIA:
                part[name] = checked_media(_MEDIA[name], part[name], hosts)


def _make_batch(body: _Body) -> RequestBatch:
    fields = {name: value for name, value in msgspec.structs.asdict(body).items() if value is not None}
    model = fields.pop("model", "")
    return RequestBatch([GenerationRequest(model, prompt=[], sampling={}, max_new=0, extra=fields)], stream=False)


class EmbeddingEncoder(ResponseEncoder, ChoiceEncoder):
    """Encodes the response and its only choice. A client that follows the stream gets the body as one event."""

    def choice_encoder(self, number: int, stream: str, job: GenerationJob) -> ChoiceEncoder:
        self._job = job
        return self

    def tokens(self, ids: Sequence[int], text: str, event_id: bytes, comment: str) -> bytes:
        return b""

    def on_meta(self, meta: dict[str, Any]) -> None:
        return None

    def finish(self, reason: str, matched: str | int | None, text: str) -> bytes:
        return b""

    def choice(self, ids: Sequence[int], text: str, reason: str, matched: str | int | None) -> dict[str, Any]:
        return {}

    def final_frames(self, usage: Usage) -> bytes:
        return data(self.body([], usage)) + b"data: [DONE]\n\n"

    def body(self, choices: list[dict[str, Any]], usage: Usage) -> Any:
        return msgspec.Raw(self._job.response)
