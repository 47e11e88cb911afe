"""The keys of a multi-host group's launches, and the changes that a member's two watches have yet to deliver."""

from typing import Any

import msgspec

from infctl.store.codec import decode, encode
from infctl.store.records.cluster import FaultNotice, LaunchRecord
from tests.property.weighted import WeightedModel

Key = tuple[str, ...]


class LaunchStoreModel(WeightedModel):
    def __init__(self) -> None:
        super().__init__()
        self.keys: dict[Key, bytes] = {}
        self.launch_count = 0

    def restart_watches(self) -> None:
        self.listed = False
        self.news: dict[str, list[tuple[Key, bytes | None]]] = {"groups": [], "faults": []}

    def put(self, key: Key, record: Any) -> None:
        self.keys[key] = encode(record)
        self.notify_watch(key, self.keys[key])

    def delete(self, key: Key) -> None:
        if self.keys.pop(key, None) is not None:
            self.notify_watch(key, None)

    def notify_watch(self, key: Key, value: bytes | None) -> None:
        if self.listed:
            self.news[key[0]].append((key, value))

    @property
    def launch(self) -> str:
        return f"g-{self.launch_count}" if self.launch_count else ""

    def record_key(self, launch: str) -> Key:
        return ("groups", "g", "launches", launch)

    def plan_key(self, launch: str) -> Key:
        return (*self.record_key(launch), "plan")

    def owner_key(self, launch: str) -> Key:
        return ("groups", "g", "ranks", launch, "z")

    def fault_key(self, launch: str) -> Key:
        return ("faults", "g", launch)

    def ended(self, launch: str) -> bool:
        value = self.keys.get(self.record_key(launch))
        return value is None or bool(decode(LaunchRecord, value).ended_at)

    def write_fault(self, launch: str, reason: str) -> None:
        """One transaction: the record as ended, and the notice; the first one stays."""
        if launch != self.launch or self.ended(launch):
            return
        record = decode(LaunchRecord, self.keys[self.record_key(launch)])
        self.put(self.record_key(launch), msgspec.structs.replace(record, ended_at="now", ended_why=reason))
        notice = FaultNotice(fault_id="f1", group="g", launch=launch, generation=1, reason=reason, at_ms=1.0)
        self.put(self.fault_key(launch), notice)
