"""What gateways have learnt from crashes: which requests cause them, and which load (ADR 37)."""

import contextlib

import msgspec

from infctl.store.codec import Record
from infctl.store.stamp import ms_of


class CrashVerdict(Record, frozen=True, kw_only=True):
    """It rests on the crashes of `launches`, the last one in `group`, and holds for groups of that template.

    Deleting its key lifts it. The key's lease may outlast `expires_at` by some minutes.
    """

    group: str = ""
    template_hash: str = ""
    launches: tuple[str, ...] = ()
    at: str = ""
    expires_at: str = ""

    def has_expired(self, now_ms: float) -> bool:
        with contextlib.suppress(ValueError):
            return ms_of(self.expires_at) <= now_ms
        return True


class PoisonRecord(CrashVerdict, frozen=True, kw_only=True):
    """`tools/crashes/requests/<digest>`: the crashes of a request, which count against it when it is sent again.

    `is_proven`: it is poison, and not just one of several likely causes. `stream` and `principal` say who sent it.
    """

    digest: str
    model: str
    is_proven: bool = msgspec.field(default=False, name="is_refused")
    times_blamed: int = msgspec.field(default=0, name="marks")
    prompt_tokens: int = 0
    output_tokens: int = 0
    stream: str = ""
    principal: str = ""
    refused_until: str = ""  # release 0.4.0 refused a poison request until its record expired

    @property
    def refusal_end(self) -> str:
        """Until when the request is refused or was, or ""."""
        return self.refused_until or (self.expires_at if self.is_proven else "")


class LoadLimitRecord(CrashVerdict, frozen=True, kw_only=True):
    """`tools/crashes/limits/<name>`: each group gets at most `limit` requests, since engines crashed at `crash_load`.

    `group` tries the next higher limit first if `is_probing`. `setbacks` counts the crashes that raising has caused.
    """

    pool: str
    role: str
    limit: int
    crash_load: int
    is_probing: bool = False
    setbacks: int = 0

    @property
    def has_risen(self) -> bool:
        return self.is_probing or self.setbacks > 0
