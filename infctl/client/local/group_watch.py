"""Follows the groups of a local cluster: reports their progress, and decides when a start has failed."""

import contextlib
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from infctl.adapters.etcd_server import start_ticks
from infctl.client.local.plan import Layout
from infctl.client.state.read import read_prefixes
from infctl.domain.causes import Cause
from infctl.domain.errors import DeadlineExceeded, StartFailed, StoreError
from infctl.domain.redaction import redact
from infctl.ports.store import Store
from infctl.store.codec import BadRecord, decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord, EventRecord, GroupStatus, PoolSpec
from infctl.store.stamp import now_text

READY = "ready"

_PROGRESS_INTERVAL_S = 5.0
_DOWNLOAD_PROGRESS_INTERVAL_S = 2.0
_TAIL_BYTES = 8000
_TRANSIENT = (Cause.PORT_TAKEN, Cause.CANARY_FAILED)
# the daemon's own hints are for those who write specs
_HINTS: dict[str, str] = {Cause.MODEL_REFUSED: "check the ID; a gated or private model needs HF_TOKEN or hf auth login"}


class GroupWatch:
    """`deadline` is in seconds from now. With `retries` off, a launch that fails to load ends the start at once.

    With `pool`, it follows whichever groups the controller makes for that pool.
    """

    def __init__(
        self,
        store: Store,
        keys: Keys,
        layout: Layout,
        groups: Sequence[str],
        on_progress: Callable[[str], None],
        deadline: float,
        *,
        retries: bool = True,
        pool: PoolSpec | None = None,
    ) -> None:
        self._store = store
        self._keys = keys
        self._layout = layout
        self._on_progress = on_progress
        self._deadline = deadline
        self._retries = retries
        self._since = now_text()
        self._began = self._reported_at = time.monotonic()
        self._states = dict.fromkeys(groups, "")  # each group's last reported state
        self._pool = pool
        self._missing = ""  # why the pool has too few groups
        self._log_line = ""
        self._statuses: dict[str, GroupStatus] = {}
        self._loaded: set[str] = set()

    async def poll(self) -> bool:
        """Report what has changed, and return whether every group serves."""
        with contextlib.suppress(StoreError, BadRecord):
            if self._pool is not None:
                await self._find_replicas(self._pool)
            for group, previous in self._states.items():
                state = await self._read_state(group)
                now = time.monotonic()
                downloading = all("downloading" in text or "pulling" in text for text in (previous, state))
                if state != previous and not (downloading and now - self._reported_at < _DOWNLOAD_PROGRESS_INTERVAL_S):
                    self._states[group] = state
                    self._reported_at = now
                    self._on_progress(f"group/{group} {state} ({now - self._began:.1f} s)")
            return not (self._pending() or self._missing)
        return False

    async def _find_replicas(self, pool: PoolSpec) -> None:
        snapshot = await read_prefixes(self._store, self._keys, ("pools", "groups"))
        names = [name for name, spec in snapshot.groups.items() if spec.pool == pool.name and spec.template_hash]
        for group in sorted(self._states.keys() - set(names)):
            self._statuses.pop(group, None)
            self._on_progress(f"group/{group} removed")
        self._states = {name: self._states.get(name, "") for name in names}
        replicas = sum(role.replicas for role in snapshot.pools.get(pool.name, pool).roles.values())
        status = snapshot.pool_status.get(pool.name)
        self._missing = ""
        if len(names) < replicas:
            self._missing = f"the controller: {status.message}" if status else "the controller"

    def check_start(self) -> None:
        """Raise StartFailed or DeadlineExceeded if waiting is useless; else report the wait from time to time."""
        for group, status in self._statuses.items():
            hopeless = not (self._retries or group in self._loaded or status.reason in _TRANSIENT)
            has_failed = status.phase == "failed" or (status.phase == "backoff" and hopeless)
            if status.updated_at > self._since and has_failed:
                log = tail(self._log_path(group), 12)
                raise StartFailed(
                    f"group/{group} did not start: {status.message}" + (f"\n{redact(log)}" if log else ""),
                    hint=f"full log: {self._log_path(group)}" if log else _HINTS.get(status.reason, status.hint),
                )
        now = time.monotonic()
        pending = self._pending()
        others = self._missing or "the gateway"
        if now - self._began > self._deadline:
            waiting = ", ".join(f"group/{group} {self._states[group]}" for group in pending) or others
            raise DeadlineExceeded(
                f"not ready after {self._deadline:.0f} s: {waiting}",
                hint=f"logs are in {self._layout.logs} and {self._layout.node_state}",
            )
        if now - self._reported_at >= _PROGRESS_INTERVAL_S:
            self._reported_at = now
            line = redact(tail(self._log_path(pending[0]), 1)).strip()[:120] if pending else ""
            names = ", ".join(f"group/{group}" for group in pending) or others
            log_suffix = f": {line}" if line and line != self._log_line else ""
            self._log_line = line
            self._on_progress(f"waiting for {names} ({now - self._began:.0f} s){log_suffix}")

    async def list_warnings(self) -> list[str]:
        """Return, once each, what the daemon has found wrong with the launches of this start."""
        warnings = []
        with contextlib.suppress(StoreError, BadRecord):
            for kv in (await self._store.range(self._keys.endpoints)).kvs:
                if problem := decode(EndpointRecord, kv.value).plugin_problem:
                    warnings.append(f"some requests cannot continue after a crash: {problem}")
            async for kv in self._store.scan(self._keys.events):
                event = decode(EventRecord, kv.value)
                if event.kind == "launch.warning" and event.at >= self._since:
                    warnings.append(event.message)
        return list(dict.fromkeys(warnings))

    def _pending(self) -> list[str]:
        return [group for group, state in self._states.items() if state != READY]

    def _log_path(self, group: str) -> Path:
        status = self._statuses.get(group)
        return self._layout.node_state / "logs" / f"{status.launch if status else group}.log"

    async def _read_state(self, group: str) -> str:
        """Return the group's phase and message; `ready` only once its endpoint is published."""
        kv = await self._store.get(self._keys.group_status(group))
        if kv is None:
            return "waiting"
        status = self._statuses[group] = decode(GroupStatus, kv.value)
        if status.phase in ("canary", READY) or status.message.startswith("warming up"):
            self._loaded.add(group)  # the next launch skips a warm-up step that crashes
        endpoint = await self._store.get(self._keys.endpoint(group))
        published = decode(EndpointRecord, endpoint.value) if endpoint is not None else None
        if (
            published is not None
            and published.state == READY
            and (published.launch, status.phase) == (status.launch, READY)  # the status is written a moment later
            # an endpoint may outlive a killed cluster by its lease: the process must be there, too
            and start_ticks(status.pid) is not None
        ):
            return READY
        phase = status.phase
        if phase == READY:
            phase = published.state if published is not None and published.state != READY else "waiting"
        return phase + (f": {status.message}" if status.message else "")


def tail(path: Path, lines: int) -> str:
    """Return the last non-empty lines of a log, or "" if it cannot be read."""
    try:
        with open(path, "rb") as file:
            size = file.seek(0, os.SEEK_END)
            start = file.seek(max(0, size - _TAIL_BYTES))
            if start:
                file.readline()  # a cut line may hold a cut key, which redaction would miss
            text = file.read().decode(errors="replace")
    except OSError:
        return ""
    return "\n".join([line for line in text.splitlines() if line.strip()][-lines:])
