"""The request history that each gateway keeps, and its answers to queries (ADR 47). It has no prompt or output."""

import hashlib

import msgspec

from infctl.store.records.cluster import EventRecord

RUNNING = "running"
GATEWAY_LOST = "gateway_lost"
MAX_ROWS = 50_000  # in one answer; about 30 MB


class RequestRow(msgspec.Struct, kw_only=True, gc=False):
    """One request: a row of the history, and a line of the access log.

    `id` is `request_id`, or one made for the row if the request was not admitted. `term` is above 1 after a takeover.
    `requests_ahead` were running or waiting for its model when it asked for admission. The times from `prepare_ms` on
    add up to `duration_ms`; of several choices, they are those of the last to end.
    """

    started_at: str
    duration_ms: int = 0
    gateway_id: str = ""
    id: str = ""
    request_id: str = ""
    key: str = ""
    api: str = ""
    model: str = ""
    group: str = ""
    outcome: str = "completed"
    error: str = ""
    choices: int = 0
    prompt_tokens: int = 0
    cached_tokens: int = 0
    output_tokens: int = 0
    migrations: int = 0
    term: int = 1
    requests_ahead: int = 0
    ttft_ms: int | None = None
    prepare_ms: int = 0
    launch_ms: int = 0
    admission_ms: int = 0
    slot_ms: int = 0
    turn_ms: int = 0
    prefill_ms: int = 0
    decode_ms: int = 0
    recovery_ms: int = 0
    delivery_ms: int = 0

    @property
    def queued_ms(self) -> int:
        return self.launch_ms + self.admission_ms + self.slot_ms + self.turn_ms

    @property
    def is_cut(self) -> bool:
        """Whether its gateway went away before its end. Its tokens and times are then lower bounds."""
        return self.error == GATEWAY_LOST

    def cut(self) -> None:
        self.outcome = "failed"
        self.error = GATEWAY_LOST


class Sums(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The requests that started in a period. `failed` includes those that were `cut`.

    `generated_tokens` and `queued_ms` count what happened during the period instead, whenever its request started.
    `ttft` and `duration` are histograms (`store.histogram`); the second has only completed requests.
    """

    requests: int = 0
    running: int = 0
    failed: int = 0
    cut: int = 0
    refused: int = 0
    cancelled: int = 0
    prompt_tokens: int = 0
    cached_tokens: int = 0
    output_tokens: int = 0
    generated_tokens: float = 0.0
    queued_ms: float = 0.0
    ttft: list[int] = []
    duration: list[int] = []


class Gap(msgspec.Struct, frozen=True):
    """Requests that the history lacks. Without a number of `rows`, the gateway was killed or could not write."""

    gateway: str
    since_ms: int
    until_ms: int
    rows: int | None = None


class HistoryAnswer(msgspec.Struct, kw_only=True, omit_defaults=True):
    """What one gateway knows of a period. Gateways that share a state folder have the same `database`.

    `gateways` have written to it, and `peers` are all that those have seen since the period began, with the last time.
    `unfinished` requests are running or were cut, and are in neither `rows` nor `sums`. Another gateway may have
    finished them: `taken_over` has the ids of those that this one did. `sums` are by time, key and model.
    """

    database: str
    gateways: list[str] = []
    peers: dict[str, int] = {}
    gaps: list[Gap] = []
    unfinished: list[RequestRow] = []
    taken_over: list[str] = []
    rows: list[RequestRow] = []
    sums: list[tuple[int, str, str, Sums]] = []
    events: dict[str, EventRecord] = {}
    last_used_ms: dict[str, int] = {}


def alias_of(name: str) -> str:
    """Return what the history keeps of an id that a client chose, which may be any text."""
    return hashlib.blake2b(name.encode(errors="replace"), digest_size=10).hexdigest()
