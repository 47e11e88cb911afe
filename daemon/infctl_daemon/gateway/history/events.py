"""Copies the cluster's events into the history, because etcd keeps most of them only for minutes."""

import contextlib

from infctl.ports.store import Store
from infctl.store.codec import BadRecord, decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EventRecord
from infctl_daemon.gateway.history.writer import HistoryWriter
from infctl_daemon.gateway.journal.records import REQUEST_EVENTS
from infctl_daemon.gateway.journal.watch import Changes, follow


async def remember_events(store: Store, keys: Keys, history: HistoryWriter) -> None:
    """A request's own end is left out, unless a fault caused it: it has a row, and the message may quote it."""

    def add(changes: Changes) -> None:
        for change in changes:
            if change.value:
                with contextlib.suppress(BadRecord):
                    event = decode(EventRecord, change.value)
                    if event.fault_id or event.kind not in REQUEST_EVENTS:
                        history.add_event(change.key.removeprefix(keys.events), event)

    await follow(store, keys.events, lambda: None, add)
