"""Chat requests and responses as the gateway reads and writes them by itself, without the plugin."""

import json
from typing import Any

import msgspec

from infctl.domain.parsing.output import ParserOptions
from infctl.domain.request.replay import Sampling
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.delivery.response_writer import ResponseWriter
from infctl_daemon.gateway.protocols.chat.fallback import fallback_batch
from infctl_daemon.gateway.protocols.chat.parsed_response import ParsedChatResponseEncoder
from infctl_daemon.gateway.protocols.chat.request import read_chat
from infctl_daemon.gateway.request.generation import GenerationJob, GenerationRequest, RequestBatch
from infctl_daemon.gateway.request.prepared import ServedVariant
from tests.unit.gateway.byte_tokenizers import TOKENIZER

USER = {"role": "user", "content": "x"}
TOOL = {"type": "function", "function": {"name": "f", "parameters": {}}}
ENDPOINT = EndpointRecord(
    group="a", pool="p", node="n", generation=1, launch="a-1", url="http://x", model="m", revision="r", tokenizer="t",
    tokenizer_digest="d", context_length=64, vocab_size=9, max_running=1, max_queued=1,
)  # fmt: skip
TOOLS = [{"type": "function", "function": {"name": "look"}}]
CALL = '<tool_call>\n{"name": "look", "arguments": {"a": 1}}\n</tool_call>'


def chat(**fields):
    return read_chat(json.dumps({"model": "m", "messages": [USER], **fields}).encode())


def forced_schema(request):
    batch = fallback_batch(request, [1], ServedVariant(ENDPOINT, TOKENIZER))
    return json.loads(batch.answers[0].sampling["json_schema"])


def read(prompt: str, reasoning: str = "", calls: str = "", **fields) -> tuple[ParserOptions | None, dict, dict]:
    """Return the parser options for `prompt`, and the parameters sent to the engine."""
    record = msgspec.structs.replace(ENDPOINT, reasoning_parser=reasoning, tool_call_parser=calls)
    batch = fallback_batch(chat(**fields), TOKENIZER.encode(prompt).ids, ServedVariant(record, TOKENIZER))
    (generation,) = batch.answers
    return batch.parsing, generation.sampling, generation.extra


def answered(
    parsing: ParserOptions, text: str, *, stream: bool = False, ask: Any = None, stop: str | None = None
) -> ResponseWriter:
    """Return a response that has received `text` and finished."""
    request = GenerationRequest(model="m", prompt=[1, 2], sampling={}, max_new=9)
    batch = RequestBatch([request], stream=stream, include_usage=True, parsing=parsing)
    answer = ResponseWriter(ParsedChatResponseEncoder(batch, 1, TOKENIZER, ask, "r1"), batch)
    part = answer.join("r1", GenerationJob(request, [1, 2], Sampling(9), ()))
    ids = TOKENIZER.encode(text).ids
    part.tokens(ids, text, len(ids), 0, "")
    part.finish("stop", stop, "")
    return answer
