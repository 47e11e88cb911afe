"""Streams document changes for `infctl get -w` and `infctl events -w`.

Invariant: the pause between batches grows with their cost, so CPU use stays low for any cluster size. Changes during a
pause are coalesced into the next batch.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Mapping
from dataclasses import dataclass

from infctl.client.state.read import first_of, pick
from infctl.client.state.watch import following
from infctl.domain.errors import NotFound
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl.view.documents.build import Doc
from infctl.view.documents.changes import NEEDS, Change, ChangeType, DocumentTracker
from infctl.view.kinds import Kind

PAUSE = 0.1
SHARE = 0.05  # maximum fraction of a core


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
    again: float = 0.0,
) -> AsyncGenerator[ChangeBatch, None]:
    """Yield the initial listing, then changes indefinitely. Raises NotFound for an unknown name, or StoreError.

    For a time-dependent `keep`, set `again` to re-evaluate everything after that many idle seconds.
    """
    names = tuple(dict.fromkeys(name for kind in kinds for name in NEEDS[kind]))
    async with following(store, keys, names) as live:
        known = []
        missing: list[NotFound | None] = []
        for kind, wanted in kinds.items():
            only = frozenset(wanted)
            told = DocumentTracker(kind, live.snapshot, _filter(only, keep))
            missing.append(pick(told.told, kind, wanted)[1])
            known.append(told)
        if (error := first_of(missing)) is not None:
            raise error
        there = [Change(ChangeType.ADDED, one.kind, document) for one in known for document in one.told]
        yield ChangeBatch(there, live.snapshot.revision, first=True)
        away = ""
        store_name = "etcd"
        while True:
            try:
                async with asyncio.timeout(again or None):
                    changed = await live.next_changes()
            except TimeoutError:
                changed = frozenset((name,) for name in names)
            began = time.process_time()
            found = [change for one in known for change in one.take(live.snapshot, changed)]
            if found or (live.away or live.request_store_away) != away:
                away = live.away or live.request_store_away
                if away:
                    store_name = "etcd" if live.away else "the request store"
                yield ChangeBatch(found, live.snapshot.revision, away, store=store_name)
            await asyncio.sleep(max(PAUSE, (time.process_time() - began) / SHARE))


def _filter(only: frozenset[str], keep: Callable[[Doc], bool]) -> Callable[[Doc], bool]:
    return lambda document: (not only or document["metadata"]["name"] in only) and keep(document)
