"""Data sources of the dashboard: the live cluster or a recording.

Invariants: one snapshot feeds every view. Updates come at most every 0.5 s and at least every 1.5 s, less often if
processing them is slow. While etcd is unreachable, the last snapshot is repeated with its age.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path
from typing import Protocol

from infctl.client.connect import ClusterTarget, open_cluster
from infctl.client.state.etcd_status import EtcdStatus, poll_status
from infctl.client.state.read import EVERYTHING
from infctl.client.state.recording import Recorder, Recording, apply
from infctl.client.state.watch import LiveSnapshot, load_and_watch
from infctl.domain.errors import ConfigError
from infctl.view.state.snapshot import Snapshot

Parts = tuple[str, ...]
MIN_INTERVAL_SECONDS = 0.5
MAX_WAIT_SECONDS = 1.0
LOADING_INTERVAL_SECONDS = 0.2
MAX_CPU_SHARE = 0.25  # fraction of a core that updates may use
LONGEST_GAP = 10.0  # seconds; longer idle periods in a recording are shortened to this


@dataclass(frozen=True, slots=True)
class FeedUpdate:
    """The current snapshot and the keys that changed since the previous update."""

    snapshot: Snapshot
    changed: frozenset[Parts]
    now: datetime  # reference time for ages
    age: float | None = 0.0  # seconds since the snapshot was confirmed current; None while loading
    away: str = ""  # why etcd is unreachable
    missing: frozenset[str] = frozenset()  # prefixes not loaded yet
    etcd: EtcdStatus | None = None
    recorded: bool = False
    over: bool = False  # the recording has ended
    request_store_away: str = ""  # why Valkey is unreachable


class Feed(Protocol):
    """A source of updates. `updates` raises InfctlError when it cannot continue."""

    title: str

    def updates(self) -> AsyncGenerator[FeedUpdate]: ...


class ClusterFeed:
    """Follows the cluster at `target`, optionally recording to `record`. Raises ConfigError."""

    def __init__(self, target: ClusterTarget, record: Path | None = None) -> None:
        self.title = f"{target.cluster} ({target.origin})"
        self._target = target
        self._recorder: Recorder | None = None
        if record is not None:
            try:
                self._recorder = Recorder(record, target.cluster, target.origin)
            except OSError as error:
                raise ConfigError(f"{record}: {error.strerror}") from None

    async def updates(self) -> AsyncGenerator[FeedUpdate]:
        recorder = self._recorder
        tap = recorder.tap if recorder else None
        etcd: list[EtcdStatus | None] = [None]
        async with (
            open_cluster(self._target) as (store, keys),
            poll_status(store, etcd) as polled,
            load_and_watch(store, keys, EVERYTHING, tap) as live,
        ):
            try:
                while True:
                    changed: frozenset[Parts] = frozenset()
                    away = live.outage
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(MAX_WAIT_SECONDS):
                            # gateways publish their load constantly, which alone does not justify an early update
                            while live.outage == away and all(map(_is_load_report, changed)):
                                changed |= await live.next_changes()
                    if not live.missing:
                        await polled.wait()  # `--once` prints the first complete update
                    now = datetime.now().astimezone()
                    if recorder is not None:
                        recorder.mark(now, live.snapshot.revision, live.outage, tuple(sorted(live.missing)))
                    missing = frozenset(live.missing)
                    started_at = time.monotonic()
                    cpu_before = time.process_time()
                    yield FeedUpdate(
                        snapshot=live.snapshot,
                        changed=changed,
                        now=now,
                        age=_age_of(live),
                        away=live.outage,
                        request_store_away=live.request_store_away,
                        missing=missing,
                        etcd=etcd[0],
                    )
                    elapsed = time.monotonic() - started_at
                    cpu_seconds = time.process_time() - cpu_before
                    pause = max(0.0, MIN_INTERVAL_SECONDS - elapsed, cpu_seconds / MAX_CPU_SHARE - elapsed)
                    if missing:  # update rarely during the initial load, which each update slows down
                        pause = LOADING_INTERVAL_SECONDS if live.missing else 0.0
                    await asyncio.sleep(pause)
            finally:
                if recorder is not None:
                    recorder.close()


def _is_load_report(parts: Parts) -> bool:
    return parts[0] == "gateways" and len(parts) > 1


def _age_of(live: LiveSnapshot) -> float | None:
    return time.monotonic() - live.current_at if live.current_at else None


class RecordingFeed:
    """Replays a `--record` file at its original speed. Raises ConfigError."""

    def __init__(self, path: Path) -> None:
        self._recording = Recording(path)
        self.title = f"{self._recording.head.cluster} (recording {path.name})"

    async def updates(self) -> AsyncGenerator[FeedUpdate]:
        snapshot = Snapshot()
        shown_at: datetime | None = None
        last = FeedUpdate(snapshot, frozenset(), datetime.now().astimezone())
        try:
            for moment in self._recording.frames():
                at = _parse_time(moment.at)
                gap = 0.0 if shown_at is None else (at - shown_at).total_seconds()
                pause = min(max(0.0, gap), LONGEST_GAP)
                while pause > MAX_WAIT_SECONDS and shown_at is not None:
                    await asyncio.sleep(MAX_WAIT_SECONDS)
                    pause -= MAX_WAIT_SECONDS
                    shown_at += timedelta(seconds=MAX_WAIT_SECONDS)
                    yield FeedUpdate(snapshot, frozenset(), shown_at, last.age, last.away, last.missing, recorded=True)
                await asyncio.sleep(pause)
                changed = apply(snapshot, moment)
                shown_at = at
                age = None if moment.missing else 0.0
                last = FeedUpdate(snapshot, changed, at, age, moment.away, frozenset(moment.missing), recorded=True)
                yield last
        finally:
            self._recording.close()
        while True:  # keep showing the final state
            yield FeedUpdate(snapshot, frozenset(), last.now, last.age, last.away, recorded=True, over=True)
            await asyncio.sleep(MAX_WAIT_SECONDS)


def _parse_time(text: str) -> datetime:
    try:
        return datetime.fromisoformat(text).astimezone()
    except ValueError:
        raise ConfigError(f"not a recording: {text!r} is not a timestamp") from None
