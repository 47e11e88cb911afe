"""Stream types of the gateway's read-only API. Unknown fields from newer gateways are ignored."""

from typing import Any

import msgspec

from infctl.store.records.preparation import PreparationRecord


class AttemptInfo(msgspec.Struct, frozen=True, kw_only=True):
    """One attempt on one launch. `start`: tokens committed before it. `silence_ms`: the time from the previous token to
    its first. `left`: why another attempt followed.
    """

    term: int
    attempt: int
    group: str = ""
    launch: str = ""
    node: str = ""
    began_at: str = ""
    start: int = 0
    tokens: int = 0
    silence_ms: float | None = None
    left: str = ""


class StreamContent(msgspec.Struct, frozen=True, kw_only=True):
    """A stream's input and output. `sampling` and `extra` are engine fields; a replay adjusts `limits`."""

    prompt_ids: list[int]
    token_ids: list[int]
    text: str
    sampling: dict[str, Any]
    limits: dict[str, Any]
    extra: dict[str, Any] = msgspec.field(default_factory=dict)
    tokenizer_digest: str = ""


class StreamInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A stream on its gateway. Tokens are `received` from engines, `committed` to the response, `journalled` in etcd,
    cleared to be `shown`, and `written` to each reader's connection.
    """

    stream: str
    state: str
    term: int
    attempt: int
    owned: bool = True
    priority: str = ""
    most_tokens: int = 0
    received: int = 0
    committed: int = 0
    shown: int = 0
    written: list[int] = msgspec.field(default_factory=list)
    grace_left_ms: float | None = None
    journalled: int | None = None
    migrations: int = 0
    migration_limit: int = 0
    recomputed_tokens: int = 0
    dropped_tokens: int = 0
    lost: str = ""
    preparation: PreparationRecord | None = None
    finish_reason: str = ""
    error: str = ""
    deadline_left_ms: float | None = None
    attempts: list[AttemptInfo] = msgspec.field(default_factory=list)
    attempts_forgotten: int = 0
    content: StreamContent | None = None


class StreamInfoList(msgspec.Struct):
    streams: list[StreamInfo]


class StreamUpdate(msgspec.Struct, frozen=True, kw_only=True):
    """One update of a followed stream. `text` is the output since the previous update."""

    state: str
    term: int
    attempt: int
    owned: bool = True
    group: str = ""
    committed: int = 0
    lost: str = ""
    finish_reason: str = ""
    error: str = ""
    text: str = ""
