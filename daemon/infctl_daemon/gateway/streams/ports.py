"""The interfaces through which a stream reaches the rest of the gateway, so that it imports none of it."""

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from msgspec import Struct

from infctl.domain.ids import Epoch
from infctl.domain.request import events as ev
from infctl.domain.request.events import ErrorType
from infctl.domain.request.replay import FinishHere
from infctl.store.records.preparation import PreparationRecord
from infctl.store.records.routing_choice import RoutingChoice
from infctl.store.records.transfer import TransferRecord
from infctl_daemon.gateway.request.generation import GenerationJob
from infctl_daemon.gateway.tokenizer.detokenizer import Detokenizer
from infctl_daemon.gateway.upstream.frames import IncrementalReader
from infctl_daemon.gateway.upstream.poller import FastPath


class Placement(Struct, frozen=True):
    """Where a stream's last attempt ran. Before the first, only the variant that its prompt was made for is set."""

    revision: str = ""
    tokenizer_digest: str = ""
    engine_version: str = ""
    group: str = ""
    launch: str = ""
    node: str = ""
    rid: str = ""
    routing: RoutingChoice | None = None
    transfer: TransferRecord | None = None


class LiveAttempt(Protocol):
    """A running attempt. `base` counts the tokens committed before it; `silent`: it has produced none yet."""

    epoch: Epoch
    placement: Placement
    base: int
    silent: bool

    @property
    def launches(self) -> tuple[str, ...]: ...

    @property
    def received(self) -> int: ...

    def close(self) -> None: ...

    def __hash__(self) -> int: ...


class LivePreparation(Protocol):
    """The preparation of the `launches` to which a stream is moving."""

    @property
    def launches(self) -> tuple[str, ...]: ...

    def to_record(self) -> PreparationRecord | None: ...

    def close(self) -> None: ...


class Queued:
    """The stream waits for a slot, or for its target to be prepared."""


class Dispatch[S](Protocol):
    """Starts and aborts attempts."""

    def dispatch(
        self, stream: S, effect: ev.Dispatch
    ) -> LiveAttempt | ev.NoWorker | ev.LaunchAwaited | ev.Blamed | FinishHere | Queued: ...

    def abort(self, launch: str, rid: str, settled: Callable[[], None]) -> None: ...


class StreamEvents[S](Protocol):
    """Receives a stream's life-cycle events, never single tokens."""

    def state_changed(self, stream: S) -> None: ...

    def first_token(self, stream: S) -> None: ...

    def announced(self, stream: S, event: ev.Announce) -> None: ...

    def closed(self, stream: S) -> None: ...


class FastPathStream(Protocol):
    """All that a fast path may use of its stream."""

    tokens: list[int]
    job: GenerationJob
    crc: int
    last_token_at: float
    placement: Placement
    detok: Detokenizer
    fast_path: FastPath | None

    def count_fast_path_tokens(self, count: int, crc: int, last_token_at: float) -> None: ...

    def on_internal_error(self, error: Exception) -> None: ...


class Subscriber:
    """Receives a stream's tokens and its end; the defaults do nothing. Its client has `position` tokens."""

    __slots__ = ()
    position: int

    def on_meta(self, meta: dict[str, Any]) -> None:
        """Take the engine's `meta_info`."""

    def skip(self, ids: Sequence[int], text: str) -> None:
        """Skip tokens that the client received in an earlier response."""

    def tokens(self, ids: Sequence[int], text: str, position: int, crc: int, note: str) -> None:
        """Take tokens that end at `position`; `crc` covers all tokens up to there."""

    def on_bytes(self) -> None:
        """Note that the response to a relayed request has grown."""

    def rewind(self) -> None:
        """Forget all tokens, because the stream starts again. Only for a client that has been sent none."""

    def finish(self, reason: str, matched: str | int | None, text: str) -> None: ...

    def fail(self, error: ErrorType, message: str, code: str | None = None) -> None: ...

    def disconnect(self) -> None:
        """Close the connection without a last frame: another gateway has the stream."""

    def open_fast_path(
        self, stream: FastPathStream, frames: IncrementalReader, fast_paths: dict[int, FastPath], fd: int
    ) -> None:
        """Register a fast path under the engine's socket `fd`, if the client's connection allows one."""
