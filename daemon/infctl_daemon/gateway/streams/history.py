"""A stream's attempt history, for operators: where each attempt ran, from which token, and why it ended.

Only an attempt's start, first token and loss are recorded. The oldest attempts are dropped and counted.
"""

import time
from collections import deque
from dataclasses import dataclass, field

from infctl.domain.ids import Epoch
from infctl.store.records.transfer import TransferRecord

MAX_ATTEMPTS = 32  # only bounds memory; a stream rarely has more than four


@dataclass(slots=True)
class AttemptRecord:
    """One attempt, sent at `began_ms` with `start` tokens committed. `left` says why another one followed.

    `silence` is the gap in seconds between the previous attempt's last token and this one's first, if both exist. The
    `_ms` fields are Unix times, 0 if the event has not happened.
    """

    epoch: Epoch
    group: str
    launch: str
    node: str
    began_ms: float
    start: int
    transfer: TransferRecord | None = None
    has_token: bool = False
    silence: float | None = None
    left: str = ""
    first_token_ms: float = 0.0
    left_ms: float = 0.0
    last_token_ms: float = 0.0


@dataclass(slots=True)
class AttemptHistory:
    """A stream's attempts on this gateway, oldest first; `forgotten` counts those dropped."""

    attempts: deque[AttemptRecord] = field(default_factory=lambda: deque(maxlen=MAX_ATTEMPTS))
    forgotten: int = 0

    def add(self, attempt: AttemptRecord) -> None:
        if len(self.attempts) == MAX_ATTEMPTS:
            self.forgotten += 1
        self.attempts.append(attempt)

    def first_token(self, now: float, last_token_at: float) -> None:
        """Record the current attempt's first token; `last_token_at` is the time of the token before (0: none)."""
        if self.attempts and not (last := self.attempts[-1]).has_token:
            last.has_token = True
            last.silence = now - last_token_at if last_token_at else None
            last.first_token_ms = time.time() * 1000.0

    def left(self, why: str, now: float, last_token_at: float) -> None:
        """Record that the current attempt failed or was migrated away."""
        if self.attempts and not (last := self.attempts[-1]).left:
            last.left = why
            last.left_ms = time.time() * 1000.0
            last.last_token_ms = last.left_ms - (now - last_token_at) * 1000.0 if last_token_at else 0.0
