"""What gateways tell each other about conversations: part of a gateway's record."""

import msgspec


class ConversationReport(msgspec.Struct, frozen=True, array_like=True):
    """A `Conversation` of `domain.routing.cache.conversation_table`. Times are seconds from the report."""

    id: int
    tip: int
    tokens: int
    seen_at: float
    is_open: bool
    priority: int
    pauses: tuple[float, ...]
    forks: tuple[tuple[int, int], ...]
    waiting_since: float | None
    home: tuple[str, int] | None
    placed_at: float
    target: tuple[str, int] | None
    target_until: float
    placements: int
    misses: int = 0
    key: str = ""
    weight: float = 1.0
