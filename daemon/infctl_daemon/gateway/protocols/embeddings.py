"""`/v1/embeddings` and `/v1/rerank`: the relayed routes whose fields the gateway knows."""

from collections.abc import Sequence
from typing import Annotated, Any

import msgspec

from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.protocols.relay import make_batch, object_decoder
from infctl_daemon.gateway.protocols.sse import ChoiceEncoder, ResponseEncoder, data
from infctl_daemon.gateway.protocols.usage import Usage
from infctl_daemon.gateway.request.generation import GenerationJob, RequestBatch
from infctl_daemon.gateway.request.media import AllowedHosts
from infctl_daemon.gateway.request.relayed import RelayedRequest
from infctl_daemon.gateway.request.size_limits import MAX_NAME

Content = str | list[dict[str, Any]]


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


def read_embeddings(raw: bytes, hosts: AllowedHosts) -> RequestBatch:
    """Raises ClientError."""
    fields = _decode(raw, EmbeddingsBody)
    inputs = fields["input"]
    if not inputs:
        raise invalid("input cannot be empty", "input")
    if isinstance(inputs, list) and (len(set(map(type, inputs))) > 1 or [] in inputs):
        raise invalid("the items of input must be of one type, and not empty", "input")
    return make_batch(RelayedRequest("POST /v1/embeddings", fields), hosts)


def read_rerank(raw: bytes, hosts: AllowedHosts) -> RequestBatch:
    """Raises ClientError."""
    return make_batch(RelayedRequest("POST /v1/rerank", _decode(raw, RerankBody)), hosts)


def _decode(raw: bytes, kind: type[_Body]) -> dict[str, Any]:
    """Return the fields that are not null, after checking those that `kind` has."""
    try:
        fields = object_decoder.decode(raw)
        msgspec.convert(fields, kind)
    except (msgspec.MsgspecError, ValueError) as error:
        raise invalid(f"invalid body: {error}") from None
    return {name: value for name, value in fields.items() if value is not None}


class EmbeddingEncoder(ResponseEncoder, ChoiceEncoder):
    """Gives a client that follows the stream the whole body as one event."""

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
        assert self._job.response is not None
        return msgspec.Raw(self._job.response.body)
