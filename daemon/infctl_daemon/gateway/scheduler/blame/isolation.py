"""Says where and when a suspect may start: away from the last ready group, and apart from other suspects (R8)."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary, WeakValueDictionary

from infctl.domain.model import EndpointState
from infctl.store.records.poison import PoisonRecord
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.scheduler.blame.suspects import Suspects
from infctl_daemon.gateway.scheduler.queues.launch_watch import LaunchWatch
from infctl_daemon.gateway.streams.stream import Stream

MAX_WAIT_SECONDS = 30.0  # behind other suspects: a dozen long prefills, and less than clients' timeouts
SPACING_SECONDS = 2.5  # between the suspects of several gateways: one such prefill
MAX_DELAY_SECONDS = 7.5  # few crashes have over four suspects, and their clients may have left


@dataclass(eq=False)
class Isolation:
    context: GatewayContext
    table: RoutingWatcher
    launches: LaunchWatch
    suspects: Suspects
    _starts_at: WeakKeyDictionary[Stream, float] = field(default_factory=WeakKeyDictionary)
    _behind_since: WeakKeyDictionary[Stream, float] = field(default_factory=WeakKeyDictionary)
    _last_started: WeakValueDictionary[str, Stream] = field(default_factory=WeakValueDictionary)  # by model

    def find_barred_launches(self, stream: Stream) -> Sequence[str]:
        """Return the oldest ready launch for a suspect. All gateways choose the same, so it outlasts any suspect."""
        if (suspect := self.suspects.find_suspect(stream)) is None:
            return ()
        role = group.role if (group := self.launches.groups.get(suspect.group)) else ""  # any, if the group is gone
        ranks = [
            (endpoint.state is not EndpointState.READY, self.launches.claimed_at(endpoint.group), endpoint.launch)
            for endpoint in self.table.endpoints()
            if endpoint.model == suspect.model and role in ("", endpoint.role)
        ]
        if not ranks or not self.launches.has_several_groups(suspect.model, role):
            return ()
        *_, oldest = min(ranks)
        return [oldest]

    def try_start(self, stream: Stream) -> bool:
        """Give a stream that has a worker its turn, if it is due. A second crash must show which suspect it was."""
        if (suspect := self.suspects.find_suspect(stream)) is None:
            return True
        now = self.context.now()
        if stream not in self._starts_at:
            self._starts_at[stream] = now + self._choose_delay(suspect)
        if now < self._starts_at[stream]:
            return False
        if self._is_behind_another(stream, suspect.model):
            behind_since = self._behind_since.setdefault(stream, now)
            if now - behind_since < MAX_WAIT_SECONDS:
                return False
        self._last_started[suspect.model] = stream
        return True

    def restart_wait(self, stream: Stream, *, has_group: bool) -> None:
        """Note that a stream has found no slot, or not even a group. Its wait for a turn counts only while it has."""
        self._behind_since.pop(stream, None)
        if not has_group:
            self._starts_at.pop(stream, None)

    def _choose_delay(self, suspect: PoisonRecord) -> float:
        """Space the suspects of one crash out. Those of other gateways come at the same time, and sort alike."""
        if self.table.cluster_load.peer_load.gateways <= 1:
            return 0.0
        records = (record for record in self.suspects.verdicts.records.values() if record.times_blamed)
        digests = sorted(record.digest for record in records if record.launches[-1:] == suspect.launches[-1:])
        spacing = min(SPACING_SECONDS, MAX_DELAY_SECONDS / max(1, len(digests) - 1))
        return spacing * digests.index(suspect.digest)

    def _is_behind_another(self, stream: Stream, model: str) -> bool:
        ahead = self._last_started.get(model, stream)
        is_running = ahead.attempt or ahead.preparation
        return bool(ahead is not stream and is_running and self.suspects.find_suspect(ahead))

    def stats(self) -> dict[str, object]:
        suspects = self.suspects.list_suspects()
        return {"suspects": len(suspects), "trials": {each.placement.launch: 1 for each in suspects if each.attempt}}
