"""SGLang's `/tokenize` and `/detokenize`. The gateway's tokenizer answers, except for chats, which a worker renders."""

import asyncio
from typing import Any, cast

import msgspec

from infctl.store.records.cluster import PromptAffixes
from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.protocols.chat.request import ChatRequest, read_chat
from infctl_daemon.gateway.protocols.chat.template import render_batch
from infctl_daemon.gateway.protocols.json_body import decode
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.request.tokenize import encode_within
from infctl_daemon.gateway.routing.worker_rpc import WorkerRpc

MAX_TOKENS = 262_144  # or two contexts: clients tokenise to find out how much of a text to cut


class TokenizeBody(msgspec.Struct, kw_only=True):
    """With `messages`, the other fields of a chat apply too."""

    model: str | None = None
    prompt: str | list[str] | None = None
    messages: list[Any] | None = None
    add_special_tokens: bool | None = None
    add_generation_prompt: bool | None = None


class DetokenizeBody(msgspec.Struct, kw_only=True):
    model: str | None = None
    tokens: list[int | list[int]]
    skip_special_tokens: bool | None = None


_tokenize_decoder = msgspec.json.Decoder(TokenizeBody)
_detokenize_decoder = msgspec.json.Decoder(DetokenizeBody)


def read_tokenize(body: bytes) -> TokenizeBody | ChatRequest:
    """Parse a body. Raises ClientError naming the invalid field."""
    parsed: TokenizeBody = decode(_tokenize_decoder, body)
    if (parsed.prompt is None) == (parsed.messages is None):
        raise invalid("give exactly one of prompt and messages", "prompt")
    if parsed.messages is None:
        return parsed
    chat = read_chat(body)
    for name in ("add_special_tokens", "add_generation_prompt"):
        if (value := getattr(parsed, name)) is not None:
            chat.rendering[name] = value
    return chat


def read_detokenize(body: bytes) -> DetokenizeBody:
    """Parse a body. Raises ClientError naming the invalid field."""
    parsed: DetokenizeBody = decode(_detokenize_decoder, body)
    if len({*map(type, parsed.tokens)}) > 1:
        raise invalid("tokens must be a list of token ids, or a list of such lists", "tokens")
    return parsed


async def tokenize(
    parsed: TokenizeBody | ChatRequest, size: int, served: ServedVariant, rpc: WorkerRpc
) -> dict[str, Any]:
    """Return the response to a body of `size` bytes. Raises ClientError."""
    context_length = served.record.context_length
    if isinstance(parsed, ChatRequest):
        ids = (await render_batch(parsed, size, served, rpc, "")).answers[0].prompt
    else:
        texts = [parsed.prompt] if isinstance(parsed.prompt, str) else parsed.prompt or []
        affixes = PromptAffixes() if parsed.add_special_tokens is False else served.record.prompt_affixes
        id_lists = await encode_within(served.tokenizer, texts, max(MAX_TOKENS, 2 * context_length), affixes=affixes)
        if isinstance(parsed.prompt, list):
            return {"tokens": id_lists, "count": [len(ids) for ids in id_lists], "max_model_len": context_length}
        ids = id_lists[0]
    return {"tokens": list(ids), "count": len(ids), "max_model_len": context_length}


async def detokenize(parsed: DetokenizeBody, served: ServedVariant) -> dict[str, Any]:
    """Return the response. Raises ClientError."""
    is_batch = bool(parsed.tokens) and isinstance(parsed.tokens[0], list)
    lists = cast("list[list[int]]", parsed.tokens if is_batch else [parsed.tokens])
    vocab_size = served.record.vocab_size

    def run() -> list[str]:
        for ids in filter(None, lists):
            for token in (min(ids), max(ids)):
                if not 0 <= token < vocab_size:
                    raise invalid(f"token id {token} is outside the vocabulary of {vocab_size}", "tokens")
        return list(served.tokenizer.decode_batch(lists, skip_special_tokens=parsed.skip_special_tokens is not False))

    texts = await asyncio.to_thread(run)
    return {"text": texts if is_batch else texts[0]}
