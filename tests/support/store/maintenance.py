"""The etcd maintenance calls that an operator makes with etcdctl."""

from infctl.adapters.etcd.admin import EtcdAlarm
from infctl.adapters.etcd.client import EtcdStore
from infctl.adapters.etcd.messages import message

_DEACTIVATE = 2


async def disarm(store: EtcdStore, alarm: EtcdAlarm) -> None:
    """Clear an alarm. For NOSPACE, first compact and defragment every member."""
    request = message("AlarmRequest")(action=_DEACTIVATE, member_id=alarm.member_id, alarm=alarm.kind)
    await store.call("Alarm", request, 5.0)


async def defragment(store: EtcdStore) -> None:
    """Release free space in the current member's file; it does not respond meanwhile."""
    await store.call("Defragment", message("DefragmentRequest")(), 60.0)
