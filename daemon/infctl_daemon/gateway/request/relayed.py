"""A request that goes whole to one worker, and the response that goes back unchanged (ADR 25 and 30)."""

from typing import Any

from msgspec import Struct

RELAY = "relay"  # the API and task of all relayed routes but embeddings and reranking
RELAYED_FIELD = "infctl_relayed"  # of `GenerationRequest.extra`


class RelayedRequest(Struct):
    """`route` is a method and a path. `raw` is the body unless that is JSON, whose checked `fields` are sent."""

    route: str
    fields: dict[str, Any]
    query: str = ""
    content_type: str = "application/json"
    raw: bytes | None = None


class RelayedResponse(Struct):
    """What the engine has answered so far."""

    status: int
    content_type: str
    is_streamed: bool
    body: bytearray
