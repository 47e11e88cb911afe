"""etcd calls for the doctor and operators; serving needs none of them."""

from dataclasses import dataclass

from infctl.adapters.etcd.client import EtcdStore
from infctl.adapters.etcd.messages import message
from infctl.domain.errors import LeaseLost

_ALARM_NAMES = {1: "NOSPACE", 2: "CORRUPT"}


@dataclass(frozen=True, slots=True)
class EtcdMember:
    """A cluster member; one without a name has not started yet."""

    id: int
    name: str
    client_urls: tuple[str, ...]
    peer_urls: tuple[str, ...]
    learner: bool


@dataclass(frozen=True, slots=True)
class EtcdAlarm:
    member_id: int
    kind: int

    @property
    def name(self) -> str:
        return _ALARM_NAMES.get(self.kind, str(self.kind))


class EtcdAdmin:
    """Raises what `EtcdStore` raises."""

    def __init__(self, store: EtcdStore) -> None:
        self._store = store

    async def members(self, *, timeout: float = 5.0) -> tuple[EtcdMember, ...]:
        response = await self._store.call("MemberList", message("MemberListRequest")(), timeout, read=True)
        return tuple(
            EtcdMember(member.id, member.name, tuple(member.client_urls), tuple(member.peer_urls), member.is_learner)
            for member in response.members
        )

    async def add_learner(self, peer_url: str) -> None:
        await self._store.call("MemberAdd", message("MemberAddRequest")(peer_urls=[peer_url], is_learner=True), 5.0)

    async def promote(self, member_id: int) -> None:
        await self._store.call("MemberPromote", message("MemberChangeRequest")(id=member_id), 5.0)

    async def update_member(self, member_id: int, peer_url: str) -> None:
        await self._store.call("MemberUpdate", message("MemberChangeRequest")(id=member_id, peer_urls=[peer_url]), 5.0)

    async def remove_member(self, member_id: int) -> None:
        await self._store.call("MemberRemove", message("MemberChangeRequest")(id=member_id), 5.0)

    async def alarms(self, *, timeout: float = 5.0) -> tuple[EtcdAlarm, ...]:
        response = await self._store.call("Alarm", message("AlarmRequest")(), timeout, read=True)
        return tuple(EtcdAlarm(alarm.member_id, alarm.alarm) for alarm in response.alarms)

    async def lease(self, lease_id: int, *, timeout: float = 5.0) -> tuple[float, float]:
        """Return a lease's remaining and granted TTL in seconds. Raises LeaseLost."""
        request = message("LeaseTimeToLiveRequest")(id=lease_id)
        response = await self._store.call("LeaseTimeToLive", request, timeout, read=True)
        if response.ttl < 0:
            raise LeaseLost(f"lease {lease_id:x} no longer exists")
        return float(response.ttl), float(response.granted_ttl)
