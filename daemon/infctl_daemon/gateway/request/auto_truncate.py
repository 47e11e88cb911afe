"""`--allow-auto-truncate`, applied once at admission. The engine would also cut a replay, so it never gets the flag."""

from collections.abc import Sequence

from msgspec.structs import replace

from infctl.domain.request.replay import CONTEXT_RESERVE
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.request.generation import GenerationRequest

MAX_CUT_TOKENS = 2**20  # they are tokenised first, which takes seconds


def tokenize_limit(record: EndpointRecord, max_new: int | None) -> int:
    """Return the tokens, with `max_new`, beyond which a request is refused before it is tokenised."""
    if not record.auto_truncate:
        return record.context_length
    return record.context_length + MAX_CUT_TOKENS + max(0, max_new or 0)


def truncate(
    choices: Sequence[GenerationRequest], ids: Sequence[int], context_length: int
) -> tuple[list[GenerationRequest], Sequence[int]]:
    """As SGLang does, keep the start of a prompt that has no media, and lower the token limit to what is left."""
    if not any(choices[0].extra.get(name) for name in ("image_data", "video_data", "audio_data")):
        ids = ids[: context_length - CONTEXT_RESERVE - 1]
    return [replace(choice, limit_given=False) for choice in choices], ids
