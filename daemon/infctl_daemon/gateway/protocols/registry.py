"""The client APIs. A new one is a folder that parses requests and encodes responses, plus an entry in `APIS`."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from infctl.domain.engine.embedding import EMBEDDINGS, RERANK, TASK_PATHS
from infctl_daemon.gateway.errors import ClientError, ErrorShape
from infctl_daemon.gateway.protocols.chat.choice_parser import ChoiceParser
from infctl_daemon.gateway.protocols.chat.parsed_response import ParsedChatResponseEncoder
from infctl_daemon.gateway.protocols.chat.remote_parse import PARSER_RAISED, WorkerCall
from infctl_daemon.gateway.protocols.chat.request import read_chat
from infctl_daemon.gateway.protocols.chat.response import ChatResponseEncoder
from infctl_daemon.gateway.protocols.chat.template import render_batch
from infctl_daemon.gateway.protocols.completions.engine_fields import render_completion
from infctl_daemon.gateway.protocols.completions.request import read_completion
from infctl_daemon.gateway.protocols.completions.response import CompletionResponseEncoder
from infctl_daemon.gateway.protocols.embeddings import EmbeddingEncoder, read_embeddings, read_rerank
from infctl_daemon.gateway.protocols.generate.request import read_generate
from infctl_daemon.gateway.protocols.generate.response import GenerateResponseEncoder
from infctl_daemon.gateway.protocols.messages.request import read_messages, render_messages
from infctl_daemon.gateway.protocols.messages.response import (
    PING,
    MessagesResponseEncoder,
    anthropic_error,
    anthropic_error_event,
)
from infctl_daemon.gateway.protocols.responses.request import read_responses, render_responses, responses_error
from infctl_daemon.gateway.protocols.responses.response import ResponsesEncoder, early_error_events, early_keep_alive
from infctl_daemon.gateway.protocols.sse import Opening, ResponseEncoder, data
from infctl_daemon.gateway.request.generation import GenerationJob, RequestBatch
from infctl_daemon.gateway.request.media import AllowedHosts
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.request.relayed import RELAY
from infctl_daemon.gateway.routing.worker_rpc import WorkerRpc


class ParsedRequest(Protocol):
    """What the pipeline needs from a body before it has chosen a variant of the model."""

    @property
    def model(self) -> str: ...

    @property
    def recovery(self) -> str | None: ...

    @property
    def stream(self) -> bool: ...


@dataclass(frozen=True, slots=True)
class ResponseInfo:
    """What a response is built from, here or at a gateway that takes the request over. `created` is in seconds."""

    request_id: str
    created: int
    batch: RequestBatch
    served: ServedVariant
    rpc: WorkerRpc

    @property
    def call_worker(self) -> WorkerCall:
        return partial(self.rpc.post, self.served.record, once=True, refusals=(PARSER_RAISED,))

    def parser(self, stream: str, job: GenerationJob) -> ChoiceParser | None:
        """Return a parser for the reasoning and tool calls of one stream, or None if its output is plain text."""
        options = self.batch.parsing
        return ChoiceParser(options, self.served.tokenizer, self.call_worker, stream, job) if options else None


@dataclass(frozen=True, slots=True)
class Api:
    """`parse` returns a RequestBatch, or a request that `render` turns into one with the help of a worker.

    The relay has neither a `path` nor `parse`, since it reads the method, query and content type too.
    `native` marks SGLang's own API: the model may be omitted, and responses carry the engine's `meta_info`.
    `error_shape` replaces OpenAI's error format at `path` and below it.
    `keep_alive` and `error_events` are for a streamed response that has no encoder yet. `keep_alive` is told whether
    it is the first.
    """

    path: str
    parse: Callable[[bytes, AllowedHosts], ParsedRequest] | None
    encoder: Callable[[ResponseInfo], ResponseEncoder]
    render: Callable[[Any, int, ServedVariant, WorkerRpc, str], Awaitable[RequestBatch]] | None = None
    native: bool = False
    error_shape: ErrorShape | None = None
    keep_alive: Callable[[Opening, bool], bytes] = lambda opening, is_first: b""
    error_events: Callable[[Opening, ClientError], bytes] = lambda opening, error: data(error.body)


def _chat_encoder(info: ResponseInfo) -> ResponseEncoder:
    batch = info.batch
    tokenizer = info.served.tokenizer
    revision = info.served.record.revision
    if batch.parsing is None:
        return ChatResponseEncoder(batch, info.created, tokenizer, info.request_id, revision)
    return ParsedChatResponseEncoder(batch, info.created, tokenizer, info.call_worker, info.request_id, revision)


# The keys are stored in prompt records.
APIS = {
    "chat": Api(
        "/v1/chat/completions",
        lambda body, _: read_chat(body),
        _chat_encoder,
        render_batch,
        keep_alive=ChatResponseEncoder.early_keep_alive,
    ),
    "completion": Api(
        "/v1/completions",
        lambda body, _: read_completion(body),
        lambda info: CompletionResponseEncoder(
            info.batch, info.created, info.served.tokenizer, info.request_id, info.served.record.revision
        ),
        render_completion,
        keep_alive=CompletionResponseEncoder.early_keep_alive,
    ),
    "responses": Api(
        "/v1/responses",
        lambda body, _: read_responses(body),
        lambda info: ResponsesEncoder(info.batch, info.created, info.served, info.request_id, info.parser),
        render_responses,
        error_shape=responses_error,
        keep_alive=early_keep_alive,
        error_events=early_error_events,
    ),
    "messages": Api(
        "/v1/messages",
        lambda body, _: read_messages(body),
        lambda info: MessagesResponseEncoder(info.batch, info.request_id, info.parser),
        render_messages,
        error_shape=anthropic_error,
        keep_alive=lambda opening, is_first: PING,
        error_events=lambda opening, error: anthropic_error_event(error),
    ),
    "generate": Api(
        "/generate",
        read_generate,
        lambda info: GenerateResponseEncoder(info.batch, info.served.record.revision),
        native=True,
    ),
    EMBEDDINGS: Api(TASK_PATHS[EMBEDDINGS], read_embeddings, lambda info: EmbeddingEncoder()),
    RERANK: Api(TASK_PATHS[RERANK], read_rerank, lambda info: EmbeddingEncoder()),
    RELAY: Api("", None, lambda info: EmbeddingEncoder()),
}
