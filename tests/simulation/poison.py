"""Other ways in which a prompt can end a simulated engine. By itself, the poison token raises an exception."""

import time
from collections.abc import Callable

from infctl_daemon.engine.sim.ranks.attention_rank import AttentionRank

DAY_SECONDS = 86_400


def before_exception(action: Callable[[], None]) -> None:
    """Have each rank do this when it meets the poison token."""
    check_poison = AttentionRank._check_poison

    def act_first(rank, request) -> None:
        try:
            check_poison(rank, request)
        except RuntimeError:
            action()
            raise

    AttentionRank._check_poison = act_first


def hang_on_poison() -> None:
    before_exception(lambda: time.sleep(DAY_SECONDS))


def hang_in_next_prefill(min_tokens: int, seconds: float = DAY_SECONDS) -> None:
    """One rank stalls by chance, when it takes in a prompt of that length."""
    check_poison = AttentionRank._check_poison

    def hang_once(rank, request) -> None:
        if len(request.ids) >= min_tokens:
            AttentionRank._check_poison = check_poison
            time.sleep(seconds)

    AttentionRank._check_poison = hang_once
