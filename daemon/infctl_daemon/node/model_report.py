"""Reports the weights that this node holds, and its room for more.

Invariants: a hung mount holds up no other folder's report; the report of an idle node does not change.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from infctl.adapters import hub_cache
from infctl.domain.engine.hub import choose_load_format, needed_files
from infctl.store.records.models import ModelCopy, ModelReport
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch.hub import state_folder
from infctl_daemon.proc.host_checks import check_model
from infctl_daemon.runtime.own_thread import start_probe

BUSY_SECONDS = 2.0  # between reports while a download runs or a folder is missing, since someone may be waiting
IDLE_SECONDS = 15.0  # otherwise only other programs change anything, and each look costs a call for every shard
WAIT_SECONDS = 1.0  # for a slow folder, before the others are reported without it
HUNG_SECONDS = 30.0  # a file server that is busy with a model's load answers sooner
ROOM_TOLERANCE = 0.05  # logs change the free space all the time
MAX_COPIES = 200  # about 50 kB of the node's status
_CACHE = ""  # in place of a path


class ModelReporter:
    def __init__(self, context: NodeContext, on_change: Callable[[], None]) -> None:
        self._context = context
        self._on_change = on_change
        self._probes: dict[str, tuple[asyncio.Future[ModelReport | None], float]] = {}  # with their start, by path
        self._parts: dict[str, ModelReport] = {}
        self._lock = asyncio.Lock()
        self.report: ModelReport | None = None

    async def run(self) -> None:
        downloads = self._context.downloads
        for listing in state_folder(self._context).glob("*.partial"):
            start_probe(partial(hub_cache.remove_partial_files, listing))
        while True:
            downloads.changed.clear()
            report = await self.refresh()
            is_busy = self._probes or downloads.running or any(copy.problem for copy in report.copies)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(BUSY_SECONDS if is_busy else IDLE_SECONDS):
                    await downloads.changed.wait()

    async def refresh(self) -> ModelReport:
        async with self._lock:
            await self._probe([_CACHE, *self._context.cluster.wanted_models.paths])
        copies = {copy.name: copy for part in self._parts.values() for copy in part.copies}
        self._add_downloads(copies)
        room = self._parts.get(_CACHE, ModelReport()).room
        if room and self.report and self.report.room and math.isclose(room, self.report.room, rel_tol=ROOM_TOLERANCE):
            room = self.report.room
        report = ModelReport(copies=[copies[name] for name in sorted(copies)], room=room)
        if report != self.report:
            self.report = report
            self._on_change()
        return report

    async def _probe(self, paths: list[str]) -> None:
        scan = partial(_scan_cache, hub_cache.find_cache(self._context.hub.cache_dir), state_folder(self._context))
        for path in paths - self._probes.keys():
            self._probes[path] = start_probe(partial(_scan_folder, path) if path else scan), time.monotonic()
        await asyncio.wait([self._probes[path][0] for path in paths], timeout=WAIT_SECONDS)
        for path, (probe, began) in list(self._probes.items()):
            if probe.done():
                del self._probes[path]
                self._parts[path] = probe.result() or self._parts.get(path, ModelReport())
            elif path and time.monotonic() - began > HUNG_SECONDS:
                self._parts[path] = ModelReport(copies=[ModelCopy(model=path, problem=f"{path} does not respond")])
        self._parts = {path: part for path, part in self._parts.items() if path in paths}

    def _add_downloads(self, copies: dict[str, ModelCopy]) -> None:
        running = self._context.downloads.running
        for download in self._context.downloads.by_receipt.values():
            name = str(download.repo)
            if name not in copies or download.repo.tokenizer_only:
                continue
            if copies[name].is_complete and download.total <= max(download.done, copies[name].size):
                continue
            copies[name] = replace(copies[name], is_complete=False, full_size=download.total, problem=download.error)
            if download in running and download.total and not download.error:
                copies[name] = replace(copies[name], size=download.done, is_downloading=True)


def _scan_folder(path: str) -> ModelReport:
    if problem := check_model(Path(path)):
        return ModelReport(copies=[ModelCopy(model=path, problem=problem.message)])
    size = 0
    with contextlib.suppress(OSError):
        size = _measure(hub_cache.list_files(Path(path)))
    return ModelReport(copies=[ModelCopy(model=path, size=size, full_size=size, is_complete=True)])


def _scan_cache(cache: Path, own_files: Path) -> ModelReport:
    copies = []
    for snapshot in sorted(cache.glob("models--*/snapshots/*")):
        with contextlib.suppress(OSError, ValueError, AttributeError, TypeError):  # whatever others have left there
            copies.append(_scan_snapshot(snapshot, own_files))
    copies.sort(key=lambda copy: (not copy.is_ours, -copy.size))
    return ModelReport(copies=copies[:MAX_COPIES], room=hub_cache.measure_room(cache))


def _scan_snapshot(snapshot: Path, own_files: Path) -> ModelCopy:
    repo = snapshot.parents[1]
    files = hub_cache.list_files(snapshot)
    model = repo.name.removeprefix("models--").replace("--", "/")
    load_format = choose_load_format(model, "")
    size = _measure(files, load_format)
    is_complete = hub_cache.looks_complete(snapshot, frozenset(files), load_format)
    copy = ModelCopy(
        model=model,
        commit=snapshot.name,
        refs=tuple(str(ref.relative_to(repo / "refs")) for ref in hub_cache.list_refs(snapshot)),
        size=size,
        full_size=size if is_complete else 0,
        is_complete=is_complete,
        is_ours=bool(hub_cache.OwnFiles(own_files, snapshot).find()),
    )
    "".join((copy.name, *copy.refs)).encode()  # a name that is no UTF-8 could not be stored
    return copy


def _measure(files: dict[str, int], load_format: str = "") -> int:
    return sum(files[name] for name in needed_files(files, load_format))
