"""Pins a session to an endpoint by rendezvous hashing, so that all gateways agree without sharing state."""

import hashlib
import math
from collections.abc import Mapping, Sequence

from infctl.domain.model import Endpoint


def by_session(session: str, endpoints: Sequence[Endpoint], load: Mapping[str, float]) -> Endpoint:
    """Return the session's endpoint. Each gets sessions in proportion to its slots; losing one moves only its own."""

    def score(endpoint: Endpoint) -> float:
        digest = hashlib.blake2b(ascii((session, endpoint.group)).encode(), digest_size=6).digest()
        return math.log((int.from_bytes(digest, "big") + 1) / 2**48) / max(1, endpoint.max_running)

    return max(endpoints, key=score)
