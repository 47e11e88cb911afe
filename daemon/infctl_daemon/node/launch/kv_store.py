"""A launch's use of its pool's KV store: whether it takes part, the sweeps of the folder, and the engine's counts.

The store is an optimisation, so nothing here keeps a launch from starting, and the daemon itself never touches the
folder, which may hang.
"""

import asyncio
import contextlib
import os
import time
from collections import ChainMap, Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from infctl.adapters.kv_folder import FolderReport, KvFolderUnusable, sweep
from infctl.domain.engine.flags import attention_ranks, value_of
from infctl.domain.model import Role
from infctl.store.records.kv_store import MANY_TOKENS, KvUse, folder_of
from infctl_daemon.engine import kv_store
from infctl_daemon.engine.version import Build
from infctl_daemon.node import metrics
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch import kv_folders
from infctl_daemon.node.launch.engine_info import loaded_contents
from infctl_daemon.node.launch.spawn_request import temporary_of
from infctl_daemon.node.launch.state import Launch
from infctl_engine.kv_tier import COUNTS, PUBLISHED, Settings

SWEEP_INTERVAL = 10.0  # each sweep lists every block, but writers can exceed the size limit until the next
SWEEP_DEADLINE = 300.0
CREATE_DEADLINE = 60.0
COUNT_INTERVAL = 1.0
CAPACITY_CHANGE = 0.1  # a smaller one is not worth a write to etcd
REPORT_BYTES = 64 * 1024
MEMORY_RATIO = 2  # of the GPUs' KV: the running contexts, and as many between two steps
MIN_MEMORY_BYTES = 2**30  # SGLang rounds the size of a small cache to nothing
MIN_MEMORY_SHARE = 0.1  # of that size; with less, most contexts of a crashed group are computed again
MAX_FAILED_STARTS = 2  # failed starts with the store before one is tried without it


async def arguments(context: NodeContext, launch: Launch, build: Build, warn: Callable[[str], None]) -> tuple[str, ...]:
    """Give the launch a KV identity if it can use the store, and return the engine's arguments for that."""
    store = launch.pool.kv_store
    spec = launch.spec
    if store is None or spec.role == Role.DECODE:  # a decode worker gets its KV from a prefill worker
        return ()
    mount_problem = await _create_folder(context, launch) if spec.image else ""
    if not launch.node_rank and (obstacle := _find_obstacle(context, launch, build) or mount_problem):
        warn(f"starting without the pool's KV store: {obstacle}")
        return ()
    assert launch.model is not None
    scales = value_of(spec.engine_args, "--quantization-param-path") or ""
    contents = await asyncio.to_thread(loaded_contents, launch, scales, time.time())
    inherited = (await context.images.get(spec)).env if spec.image else context.inherited_env
    launch.kv_identity = kv_store.identity(spec, build.version, [launch.model.tokenizer_digest, *contents], inherited)
    if launch.name in contents:
        launch.kv_use = KvUse.UNSHARED
    folder = str(folder_of(store.path, context.keys.cluster, spec.pool))
    replicas = spec.dp * attention_ranks(spec.engine_args)
    settings = Settings(folder, launch.kv_identity, launch.name, store.size, store.timeout, replicas)
    return kv_store.arguments(spec, settings)


def choose_cache_args(context: NodeContext, launch: Launch, build: Build) -> tuple[str, ...]:
    """Return further arguments for the engine's caches, with or without a store. The owner chooses for all hosts."""
    spec = launch.spec
    if launch.plan is not None:
        return tuple(launch.plan.cache_args)
    members = [context.cluster.nodes.get(host.node) for host in spec.placement[1:]]
    if not all(member and member.cache_args for member in members):
        return ()
    if launch.kv_identity:
        room_for_groups = context.gpus.count() // spec.ranks_per_host  # more may follow
        return kv_store.buffer_arguments(spec, groups=max(1, len(context.cluster.specs), room_for_groups))
    return kv_store.checkpoint_arguments(spec) if "checkpoint_levels" in build.features else ()


async def _create_folder(context: NodeContext, launch: Launch) -> str:
    """Create the pool's folder, so that a container can mount it. Return why that failed, or ""."""
    try:
        await asyncio.wait_for(_clean(context, launch, fresh=SWEEP_DEADLINE), CREATE_DEADLINE)
    except (KvFolderUnusable, TimeoutError) as error:
        return str(error) or f"its folder was not read within {CREATE_DEADLINE:g} s"
    return ""


def _find_obstacle(context: NodeContext, launch: Launch, build: Build) -> str:
    if context.kv_store_failures.get(launch.settings_hash, 0) >= MAX_FAILED_STARTS:
        return "an earlier launch failed with it; see that launch's log"
    if launch.pool.kv_store and launch.pool.kv_store.is_in_memory and len(launch.spec.placement) > 1:
        return "a store in memory needs a group on one host"
    if launch.plugin_problem:
        return f"it needs the engine plugin, but {launch.plugin_problem}"
    return kv_store.why_not(launch.spec, build.features)


def note_failure(context: NodeContext, launch: Launch, log: bytes) -> None:
    """Decide whether the next launch with these settings goes without the store, now that this one was killed."""
    failures = context.kv_store_failures
    settings = launch.settings_hash
    if launch.checked:
        context.errors_without_kv_store.pop(settings, None)
    elif not launch.kv_identity and launch.exception:
        context.errors_without_kv_store[settings] = launch.exception
    has_other_cause = context.errors_without_kv_store.get(settings) == launch.exception
    if launch.kv_identity and kv_store.is_in_traceback(log):
        failures[settings] = MAX_FAILED_STARTS
    elif launch.kv_identity and not launch.checked and not has_other_cause:
        failures[settings] = failures.get(settings, 0) + 1
    elif launch.kv_identity or not launch.checked:  # it starts with the store, or fails without it too
        failures.pop(settings, None)


async def drop_blocks(context: NodeContext, launch: Launch) -> None:
    """Delete what a launch published that gave wrong answers: its KV may be wrong under a valid checksum."""
    try:
        await _clean(context, launch, drop=[launch.name])
    except KvFolderUnusable as error:
        message = f"its blocks remain ({error.message}); run infctl kv gc {launch.spec.pool} --launch {launch.name}"
        context.events.emit("launch.warning", f"group/{launch.spec.name}", message=message, launch=launch.name)


async def _clean(context: NodeContext, launch: Launch, **options: Any) -> FolderReport:
    store = launch.pool.kv_store
    user = context.containers.user
    pool = launch.spec.pool
    assert store is not None
    try:
        await asyncio.to_thread(kv_folders.note_use, context, pool, store)
    except OSError as error:  # then nobody would delete the folder
        raise KvFolderUnusable(f"cannot write to {context.state_dir}: {error.strerror}") from None
    report = await sweep(
        folder_of(store.path, context.keys.cluster, pool),
        SWEEP_DEADLINE,
        patient=True,
        clean=True,
        max_age=store.max_age,
        owner=[user.uid, user.gid] if user else [os.geteuid(), os.getegid()],
        **({"size": store.size} | options),
    )
    for reason in metrics.KV_REMOVALS:
        context.counters.metrics.count(metrics.KV_REMOVED, pool, reason, by=report.removed.get(reason, 0))
    return report


def _size_for_memory(context: NodeContext, launch: Launch) -> int:
    """Return the bytes that the pool's groups on this host could use. The sweep lowers that to what is free."""
    spec = launch.spec
    groups = sum(other.pool == spec.pool for other, _ in context.cluster.specs.values())
    return max(MIN_MEMORY_BYTES, MEMORY_RATIO * launch.kv_cache_bytes * spec.ranks_per_host * max(1, groups))


async def keep_swept(context: NodeContext, launch: Launch) -> None:
    """Create the pool's folder and sweep it for as long as the launch runs."""
    store = launch.pool.kv_store
    assert store is not None
    context.kv_folders_in_use[launch.name] = folder_of(store.path, context.keys.cluster, launch.spec.pool)
    try:
        await _sweep_for_ever(context, launch)
    finally:
        context.kv_folders_in_use.pop(launch.name, None)


async def _sweep_for_ever(context: NodeContext, launch: Launch) -> None:
    """Report when the folder fails and recovers.

    A store in memory is sized when the launch has allocated its own memory, and again at each sweep. While an engine
    of this host restarts, the store cannot grow into the memory that this has freed, and needs again.
    """
    group = launch.spec.name

    def may_grow() -> bool:
        return launch.kv_store_limit is None or context.starting_groups.isdisjoint(context.cluster.specs)

    while True:
        options: dict[str, Any] = {"launches": {group: launch.name}, "fresh": SWEEP_INTERVAL / 2}
        awaits_load = launch.has_store_in_memory and launch.token_limit is None
        if launch.has_store_in_memory and not awaits_load:
            options["size"] = _size_for_memory(context, launch) if may_grow() else launch.kv_store_limit
            if launch.kv_store_limit is None:
                options["fresh"] = 0
        try:
            report = await _clean(context, launch, **options)
            launch.kv_bytes = report.bytes
            if not awaits_load and may_grow():  # an engine may have crashed during the sweep
                launch.kv_store_limit = report.limit
            problem = ""
        except KvFolderUnusable as error:
            launch.kv_bytes = None
            problem = f"{error.message}; prompts are computed meanwhile"
        is_usable = not problem
        if launch.is_kv_usable != is_usable:
            launch.is_kv_usable = is_usable
            kind = "kvstore.available" if launch.is_kv_usable else "kvstore.unavailable"
            context.events.emit(kind, f"group/{group}", message=problem, launch=launch.name)
        if awaits_load:  # the store takes nothing until it is sized
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(launch.has_settings.wait(), SWEEP_INTERVAL)
        else:
            await asyncio.sleep(SWEEP_INTERVAL)


async def keep_counting(context: NodeContext, launch: Launch, publish_status: Callable[[], None]) -> None:
    """Add what the launch's ranks on this host report to the node's counters and the group's status."""
    folder = temporary_of(context, launch.name) / COUNTS
    previous = Counter[str]()
    while True:
        counts = previous | await asyncio.to_thread(_read_counts, folder)
        for metric, labels in metrics.KV_COUNTS.items():
            for label in labels:
                context.counters.metrics.count(metric, launch.spec.pool, label, by=counts[label] - previous[label])
        previous = counts
        use = _judge_use(context, launch, counts)
        if launch.kv_use not in (use, KvUse.UNSHARED):
            launch.kv_use = use
            publish_status()
        tokens = _count_capacity(launch, counts)
        if abs(tokens - launch.kv_store_tokens) > CAPACITY_CHANGE * launch.kv_store_tokens:
            launch.kv_store_tokens = tokens
            publish_status()
        await asyncio.sleep(COUNT_INTERVAL)


def _count_capacity(launch: Launch, counts: Counter[str]) -> int:
    """Go by what was written, which includes windows and recurrent states. Each host writes as much as this one."""
    if not (launch.kv_store_limit and counts["written"] and counts["written_bytes"]):
        return 0
    return launch.kv_store_limit * counts["written"] // (counts["written_bytes"] * len(launch.spec.placement))


def _judge_use(context: NodeContext, launch: Launch, counts: Counter[str]) -> KvUse:
    if not launch.is_kv_usable:
        return KvUse.UNAVAILABLE
    if counts["unsupported"]:
        return KvUse.UNSUPPORTED
    limit = launch.kv_store_limit if launch.has_store_in_memory else None
    if limit is not None and limit < MIN_MEMORY_SHARE * _size_for_memory(context, launch):
        return KvUse.NO_ROOM
    if launch.has_small_host_tier:
        return KvUse.SMALL_HOST_TIER
    if counts["reused"]:
        return KvUse.REUSED
    return KvUse.NEVER_REUSED if counts["written"] >= MANY_TOKENS else KvUse.NOT_REUSED_YET


def _read_counts(folder: Path) -> Counter[str]:
    total = Counter[str]()
    for counts in _read_reports(folder, dict[str, int]):
        total.update(counts)
    return total


def publish_times(context: NodeContext, launch: str) -> dict[str, float]:
    """Return the seconds from the prefill to the published prompt, for the launch's newest requests. Blocking."""
    return dict(ChainMap(*_read_reports(temporary_of(context, launch) / PUBLISHED, dict[str, float])))


def _read_reports[T](folder: Path, kind: type[T]) -> Iterator[T]:
    """Read the ranks' files, which the engines' user may have replaced with anything. Blocking."""
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        for path in folder.glob("*.json"):
            with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
                yield msgspec.json.decode(file.read(REPORT_BYTES) or b"", type=kind)
