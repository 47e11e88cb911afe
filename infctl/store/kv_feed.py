"""The reply in which a node daemon gives gateways the block hashes of a launch. It is never stored in etcd."""

import msgspec

WAIT = 5.0  # seconds for which the daemon holds a request while there is no change


class KvChange(msgspec.Struct, frozen=True):
    """What one event did to a replica's cache, `at` seconds after the request arrived (negative: before)."""

    sequence: int
    replica: int
    at: float
    stored: list[int]
    removed: list[int]


class KvSnapshot(msgspec.Struct, frozen=True):
    """A replica's blocks. `complete`: the daemon has missed no event, so the engine has no others."""

    blocks: list[int]
    complete: bool


class KvFeedReply(msgspec.Struct, frozen=True, kw_only=True):
    """A `snapshot` of each replica, or the `changes` since the request's sequence; both lead up to `sequence`.

    Sequences count within one `feed`, which the daemon replaces whenever changes cannot describe what happened.
    """

    launch: str
    feed: str
    sequence: int
    snapshot: list[KvSnapshot] | None = None
    changes: list[KvChange] = []
