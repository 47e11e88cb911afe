"""Detects a KV transfer that stalls while both of its workers run (R6). Times are monotonic seconds.

Engines report no progress of a transfer. So its time counts only while nothing else explains the wait: the prefill
worker has computed all that was ahead of the request, and the decode worker has memory for it.
"""

from dataclasses import dataclass

SLOW_TRANSFER = 1000.0  # tokens a second: about 2.5 Gbit/s for a model with 70B parameters
ALLOWED_STALL_TIMES = 2.5  # stall times that any transfer may take
MIN_SNAPSHOTS = 3
BACKOFF = 4.0  # each migration makes a request this much more patient, in case its links are only slow


@dataclass(frozen=True, slots=True)
class TransferStall:
    """`prefilled` is the prefill worker's token count at the last look; at `due` it has computed this request.

    `looks` counts the snapshots in which the request was past its prefill, the first of them at `since`.
    """

    prefilled: float
    due: float
    since: float = 0.0
    looks: int = 0

    @classmethod
    def begin(cls, prefilled: float, queued: float, tokens: int) -> TransferStall:
        """Start behind the `queued` tokens, for a prompt of `tokens`."""
        return cls(prefilled, prefilled + queued + tokens)

    def after_poll(self, prefilled: float, running: int, now: float) -> TransferStall:
        """Update with a new snapshot of the prefill worker. One that computes nothing has nothing ahead either."""
        is_idle = prefilled == self.prefilled and not running
        is_past_prefill = self.looks or prefilled >= self.due or is_idle
        if not is_past_prefill:
            return TransferStall(prefilled, self.due)
        return TransferStall(prefilled, self.due, self.since if self.looks else now, self.looks + 1)

    def stalled(self, now: float, stall: float, tokens: int, migrations: int) -> bool:
        """Check whether it is overdue. `tokens` includes earlier transfers that share the source's link."""
        allowed = (ALLOWED_STALL_TIMES * stall + tokens / SLOW_TRANSFER) * BACKOFF ** min(migrations, 8)
        return self.looks >= MIN_SNAPSHOTS and now - self.since >= allowed
