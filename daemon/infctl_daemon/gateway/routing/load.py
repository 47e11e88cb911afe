"""The load on each launch: our current requests plus those that other gateways last reported.

`load` decides whether there is capacity, and `soon` where a request goes. Both are updated incrementally.
"""

from __future__ import annotations

from collections.abc import Mapping

from infctl.domain.routing.kv_pressure import limit
from infctl.domain.routing.peer_load import ALONE, PeerLoad, in_the_way, soon


class ClusterLoad:
    """Counts requests by launch."""

    def __init__(self) -> None:
        self.load: dict[str, int] = {}
        self.mine: dict[str, int] = {}  # excludes peers, where we are guaranteed a share
        self.limits: dict[str, int] = {}  # for launches under KV pressure
        self.soon: dict[str, int] = {}
        self.peer_load = ALONE
        self._ours: dict[str, int] = {}
        self._before: dict[str, int] = {}
        self._capacity: Mapping[str, int] = {}

    def ours(self, launch: str, count: int) -> None:
        """Set the number of our requests on the launch."""
        if count:
            self._ours[launch] = count
        else:
            self._ours.pop(launch, None)
            self.limits.pop(launch, None)  # it is no longer polled
        self._weigh(launch)

    def observe_load(self, launch: str, capacity: int, *, kv_pressure: bool) -> None:
        """Adjust the launch's limit, given whether it is under KV pressure."""
        if launch in self._ours:
            now = limit(self.limits.get(launch), self.load[launch], capacity, cramped=kv_pressure)
            if now is None:
                self.limits.pop(launch, None)
            else:
                self.limits[launch] = now
            self._weigh(launch)

    def update_peers(self, peer_load: PeerLoad, capacity: Mapping[str, int]) -> None:
        """Apply the peers' load; `capacity` covers each known launch."""
        before = self.peer_load.load
        self.peer_load, self._capacity, self._before = peer_load, capacity, dict(self._ours)
        for launch in {*before, *peer_load.load, *self._ours}:
            self._weigh(launch)

    def _weigh(self, launch: str) -> None:
        ours = self._ours.get(launch, 0)
        peer_load = self.peer_load
        others = peer_load.load.get(launch, 0) if launch in self._capacity else 0
        if not ours and not others:
            for known in (self.load, self.mine, self.soon):
                known.pop(launch, None)
            return
        blocked = in_the_way(others, self._capacity[launch], peer_load.gateways) if others else 0
        self.load[launch] = ours + blocked
        self.mine[launch] = self.load[launch] if launch in self.limits else ours
        self.soon[launch] = soon(ours, self._before.get(launch, 0), others, peer_load.busy)
