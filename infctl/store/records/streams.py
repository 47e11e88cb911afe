"""The records that let another gateway continue a stream: its prompt, committed tokens and idempotency key.

All share the lease of the stream's record.
"""

from typing import Annotated, Any

import msgspec

from infctl.domain.parsing.deltas import StoredDelta
from infctl.store.codec import Record


class Prompt(msgspec.Struct, frozen=True, kw_only=True):
    """An additional prompt of a batch request; `PromptRecord` holds the first."""

    ids: list[int]
    text: str = ""
    asked: dict[str, Any] = msgspec.field(default_factory=dict)


class PromptRecord(Record, frozen=True, kw_only=True):
    """`prompts/<id>`: the parts of a request that its stream records lack. Written once at admission, under the first
    stream's id; `stream` is the request id.

    `surface` is `chat`, `completion` or `generate`; `created` is the response's timestamp; `text` is the prompt if it
    is echoed. `asked` and `bundle` are the gateway's parsed request without token ids; `bundle` gives the number of
    choices per prompt. `trace` is the client's `traceparent`.
    """

    stream: str
    surface: str
    created: int
    ids: list[int]
    text: str = ""
    asked: dict[str, Any] = msgspec.field(default_factory=dict)
    further: list[Prompt] = msgspec.field(default_factory=list)
    bundle: dict[str, Any] = msgspec.field(default_factory=dict)
    resume: bool = False
    sync: bool = False
    trace: str = ""
    key_id: str = ""  # not in the stream's record, where viewers could use it to guess a weak API key

    @property
    def api(self) -> str:
        return self.surface.partition("+")[0]  # releases up to 0.5.0 stored suffixes, as in `chat+state+deltas`


class SegmentRecord(Record, frozen=True, kw_only=True):
    """`tokens/<id>/<term>/<n>`: committed token ids from position `start`.

    Each term starts at 0: a gateway that takes over a stream rewrites all of it under its own term.
    """

    start: int
    ids: list[int]


class ListedSegment(SegmentRecord, frozen=True, kw_only=True):
    """A segment with log probabilities, or with the `deltas` that the engine parsed from each id.

    Each list in `logprobs` has one entry per id. `about_prompt` holds the prompt's, in the first segment of a term.
    """

    logprobs: dict[str, list[Any]] = msgspec.field(default_factory=dict)
    about_prompt: dict[str, Any] = msgspec.field(default_factory=dict)
    deltas: list[tuple[StoredDelta, ...] | None] = msgspec.field(default_factory=list)


class IdemRecord(Record, frozen=True, kw_only=True):
    """`idem/<principal>/<digest>`: the request for an idempotency key; `body` is the request body's hex digest."""

    stream: str
    body: str
    gateway: str = ""
    at: str = ""


class ResponseRecord(Record, frozen=True, kw_only=True):
    """`responses/<id>`: a response object of the Responses API, and all items of the conversation before it.

    It is on a lease of its own, and counts as absent from the Unix time `expires_ms` on. The gateway at `owner_peer`
    may have it in memory.
    """

    principal: str
    input: list[dict[str, Any]]
    response: dict[str, Any]
    expires_ms: float = 0.0
    owner_peer: str = ""
    owner_loopback: str = ""


class SplitRecord(Record, frozen=True, kw_only=True):
    """Stands for a large prompt or response: the digests of the blocks of its large fields, by path, and the `rest`."""

    principal: str
    blocks: dict[str, Annotated[list[str], msgspec.Meta(min_length=1)]]
    rest: msgspec.Raw


class Charge(Record, frozen=True, kw_only=True):
    """What a block or a response counts against the storage budget, and until which Unix time."""

    size: int
    expires_at: int


class StorageUsage(Record, frozen=True, kw_only=True):
    """The bytes that one gateway process has stored for a principal, less those it deleted, by Unix time of expiry."""

    principal: str
    bytes_until: dict[int, int]
