"""SGLang's answer to a request that `/abort_request` ended before the gateway admitted it.

Its prompt may not be rendered and no worker is chosen, so it counts no tokens and names no weight version.
"""

from typing import Any

from infctl_daemon.gateway.protocols.chat.request import ChatRequest
from infctl_daemon.gateway.protocols.chat.response import NO_TEXT, ChatResponseEncoder
from infctl_daemon.gateway.protocols.completions.response import CompletionResponseEncoder
from infctl_daemon.gateway.protocols.meta_info import ABORT_REASON
from infctl_daemon.gateway.protocols.sse import DONE, Opening, data, encode
from infctl_daemon.gateway.protocols.usage import Usage
from infctl_daemon.gateway.request.generation import GenerationRequest, RequestBatch
from infctl_daemon.gateway.request.logprobs import empty_lists

APIS_WITH_ABORT = ("generate", "completion", "chat")


def encode_abort(api: str, parsed: ChatRequest | RequestBatch, opening: Opening, *, has_events: bool) -> bytes:
    """Return the body, or the rest of the stream. `has_events`: a keep-alive has sent the first choice's role."""
    if isinstance(parsed, RequestBatch) and api == "generate":
        outputs = [_make_output(parsed, number, opening) for number in range(len(parsed.answers))]
        if parsed.stream:
            return b"".join(map(data, outputs)) + DONE
        return encode(outputs if parsed.listed else outputs[0])
    encoder = ChatResponseEncoder if isinstance(parsed, ChatRequest) else CompletionResponseEncoder
    chunk = encoder.make_chunk(opening.rid, opening.request_id, opening.created, opening.model)
    choices = [
        {"index": number, **content, "finish_reason": "abort", "matched_stop": None}
        for number, content in enumerate(_list_contents(parsed, chunk["id"], has_events=has_events))
    ]
    usage = Usage.of(0, 0)
    if not parsed.stream:
        return encode(chunk | {"object": encoder.OBJECT, "choices": choices, "usage": usage})
    frames = [chunk | {"choices": [choice]} for choice in choices]
    if parsed.include_usage:
        frames.append(chunk | {"choices": [], "usage": usage})
    return b"".join(map(data, frames)) + DONE


def _make_meta(name: str, request: GenerationRequest) -> dict[str, Any]:
    counts = dict.fromkeys(("prompt_tokens", "completion_tokens", "cached_tokens", "reasoning_tokens"), 0)
    return {"id": name, "finish_reason": ABORT_REASON, **counts, **empty_lists(request.extra)}


def _make_output(batch: RequestBatch, number: int, opening: Opening) -> dict[str, Any]:
    name = batch.rids[number // batch.per_prompt] if batch.rids else opening.request_id
    meta = _make_meta(name, batch.answers[number])
    return {"text": "", "output_ids": [], "meta_info": meta} | ({"index": number} if batch.listed else {})


def _list_contents(parsed: ChatRequest | RequestBatch, name: str, *, has_events: bool) -> list[dict[str, Any]]:
    """Return what each choice has in place of output."""
    has_logprobs = parsed.top_logprobs is not None and not parsed.stream
    ids: dict[str, Any] = {"token_ids": []} if parsed.token_ids else {}
    if isinstance(parsed, RequestBatch):
        lists: dict[str, Any] = {"tokens": [], "token_logprobs": [], "top_logprobs": [], "text_offset": []}
        count = len(parsed.answers) // parsed.per_prompt * parsed.keep
        return [{"text": "", "logprobs": lists if has_logprobs else None, **ids}] * count
    message = {"role": "assistant", "content": "", **NO_TEXT}
    if not parsed.stream:
        available = {"meta_info": _make_meta(name, parsed.generation), "response_token_ids": []}
        extras = {field: value for field, value in available.items() if field in parsed.returns}
        return [{"message": message, "logprobs": {"content": []} if has_logprobs else None, **ids, **extras}] * parsed.n
    deltas = [NO_TEXT if has_events else message] + [message] * (parsed.n - 1)
    return [{"delta": delta, "logprobs": None} for delta in deltas]
