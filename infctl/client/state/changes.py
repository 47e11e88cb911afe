"""Streams document changes for `infctl get -w` and `infctl events -w`.

Invariant: the pause between batches grows with their cost, so CPU use stays low for any cluster size. Changes during a
pause are coalesced into the next batch.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Mapping
from dataclasses import dataclass

from infctl.client.state.read import combine_not_found, pick
from infctl.client.state.watch import following
from infctl.domain.errors import NotFound
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl.view.documents.build import Doc
from infctl.view.documents.changes import NEEDS, Change, ChangeType, DocumentTracker
from infctl.view.kinds import Kind

MIN_PAUSE_S = 0.1
MAX_CPU_SHARE = 0.05  # maximum fraction of a core


@dataclass(frozen=True, slots=True)
class ChangeBatch:
    """Changes up to `revision`. `away` is the reason if etcd is unreachable; `first` marks the initial listing."""

    changes: list[Change]
    revision: int
    away: str = ""
    first: bool = False
    store: str = "etcd"  # the one that `away` is about


async def changes(
    store: Store,
    keys: Keys,
    kinds: Mapping[Kind, list[str]],
    keep: Callable[[Doc], bool] = lambda _: True,
    refilter_interval: float = 0.0,
) -> AsyncGenerator[ChangeBatch]:
    """Yield the initial listing, then changes indefinitely. Raises NotFound for an unknown name, or StoreError.

    For a time-dependent `keep`, set `refilter_interval` to re-evaluate everything after that many idle seconds.
    """
    prefixes = tuple(dict.fromkeys(prefix for kind in kinds for prefix in NEEDS[kind]))
    async with following(store, keys, prefixes) as live:
        trackers = []
        missing: list[NotFound | None] = []
        for kind, names in kinds.items():
            only = frozenset(names)
            tracker = DocumentTracker(kind, live.snapshot, _build_filter(only, keep))
            missing.append(pick(tracker.reported, kind, names)[1])
            trackers.append(tracker)
        if (error := combine_not_found(missing)) is not None:
            raise error
        initial = [
            Change(ChangeType.ADDED, tracker.kind, document) for tracker in trackers for document in tracker.reported
        ]
        yield ChangeBatch(initial, live.snapshot.revision, first=True)
        outage = ""
        store_name = "etcd"
        while True:
            try:
                async with asyncio.timeout(refilter_interval or None):
                    changed = await live.next_changes()
            except TimeoutError:
                changed = frozenset((prefix,) for prefix in prefixes)
            began = time.process_time()
            batch = [change for tracker in trackers for change in tracker.take(live.snapshot, changed)]
            if batch or (live.outage or live.request_store_away) != outage:
                outage = live.outage or live.request_store_away
                if outage:
                    store_name = "etcd" if live.outage else "the request store"
                yield ChangeBatch(batch, live.snapshot.revision, outage, store=store_name)
            await asyncio.sleep(max(MIN_PAUSE_S, (time.process_time() - began) / MAX_CPU_SHARE))


def _build_filter(only: frozenset[str], keep: Callable[[Doc], bool]) -> Callable[[Doc], bool]:
    return lambda document: (not only or document["metadata"]["name"] in only) and keep(document)
