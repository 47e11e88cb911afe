"""The load on each launch: our current requests plus those that other gateways last reported.

`load` decides whether there is capacity, and `soon` where a request goes. Both are updated incrementally.
"""

from collections.abc import Callable, Mapping

from infctl.domain.model import Endpoint
from infctl.domain.routing.queues.kv_pressure import limit
from infctl.domain.routing.queues.peer_load import ALONE, PeerLoad, in_the_way, predict_load, share


class ClusterLoad:
    """Counts requests by launch."""

    def __init__(self) -> None:
        self.load: dict[str, int] = {}
        self.own_load: dict[str, int] = {}  # excludes peers, where we are guaranteed a share
        self.limits: dict[str, int] = {}  # for launches under KV pressure
        self.find_crash_limit: Callable[[Endpoint], int | None] = lambda _: None  # where crashes have followed load
        self.soon: dict[str, int] = {}
        self.peer_load = ALONE
        self._most_busy_peers = 0  # that had requests at the same time
        self._own: dict[str, int] = {}
        self._own_at_report: dict[str, int] = {}
        self._capacity: Mapping[str, int] = {}

    def set_own_count(self, launch: str, count: int) -> None:
        """Set the number of our requests on the launch."""
        if count:
            self._own[launch] = count
        else:
            self._own.pop(launch, None)
            self.limits.pop(launch, None)  # it is no longer polled
        self._recompute(launch)

    def is_at_crash_limit(self, endpoint: Endpoint, own_load: int) -> bool:
        """Reports are too old to keep a hard limit, so the gateways that have had traffic also keep to their shares."""
        if (crash_limit := self.find_crash_limit(endpoint)) is None:
            return False
        peers = self.peer_load
        gateways = min(peers.gateways, 1 + self._most_busy_peers)
        of_peers = peers.load.get(endpoint.launch, 0)
        return own_load >= min(share(crash_limit, gateways), crash_limit - of_peers)

    def observe_load(self, launch: str, capacity: int, *, kv_pressure: bool) -> None:
        """Adjust the launch's limit, given whether it is under KV pressure."""
        if launch in self._own:
            new_limit = limit(self.limits.get(launch), self.load[launch], capacity, cramped=kv_pressure)
            if new_limit is None:
                self.limits.pop(launch, None)
            else:
                self.limits[launch] = new_limit
            self._recompute(launch)

    def update_peers(self, peer_load: PeerLoad, capacity: Mapping[str, int]) -> None:
        """Apply the peers' load; `capacity` covers each known launch."""
        previous_peer_load = self.peer_load.load
        self.peer_load = peer_load
        self._most_busy_peers = max(self._most_busy_peers, peer_load.busy)
        self._capacity = capacity
        self._own_at_report = dict(self._own)
        for launch in {*previous_peer_load, *peer_load.load, *self._own}:
            self._recompute(launch)

    def _recompute(self, launch: str) -> None:
        own = self._own.get(launch, 0)
        peer_load = self.peer_load
        of_peers = peer_load.load.get(launch, 0) if launch in self._capacity else 0
        if not own and not of_peers:
            for counts in (self.load, self.own_load, self.soon):
                counts.pop(launch, None)
            return
        blocked = in_the_way(of_peers, self._capacity[launch], peer_load.gateways) if of_peers else 0
        self.load[launch] = own + blocked
        self.own_load[launch] = self.load[launch] if launch in self.limits else own
        self.soon[launch] = predict_load(own, self._own_at_report.get(launch, 0), of_peers, peer_load.busy)
