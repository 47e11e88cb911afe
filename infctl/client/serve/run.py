"""Starts, supervises and stops the cluster of `infctl serve`.

Invariants: one command at a time owns a port's state. Whatever ends a start, or a run in the foreground, stops every
process. An API key is stored only as its digest.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import hashlib
import os
import signal
import socket
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import asdict

from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd_server import start_ticks
from infctl.client.local.cluster import GATEWAYD, NODED, DaemonOptions, LocalCluster, OnProgress, specs_of
from infctl.client.local.group_watch import GroupWatch
from infctl.client.local.plan import NODE, Layout, read_facts, write_facts, write_json
from infctl.client.local.processes import ProcessRecord, boot_id, send, wait_gone
from infctl.client.serve.plan import PORT, ServePlan, layout_of
from infctl.client.state.read import read_prefixes
from infctl.config.context import Context, load_contexts, remove_context, save_context, use_context
from infctl.config.host_address import in_url
from infctl.config.security.tls_files import check_files, from_words
from infctl.domain.engine.embedding import task_of
from infctl.domain.errors import ConfigError, Conflict, Crashed, UsageError
from infctl.ports.store import Delete, Store
from infctl.store.codec import decode
from infctl.store.keys import Keys
from infctl.store.records import EndpointRecord, PoolSpec

_START_DEADLINE = 24 * 3600.0  # for a download of any size; the daemon ends a launch that stalls
_STOP_DEADLINE = 60.0
_POLL = 0.5
_OPS_PER_TXN = 100  # etcd allows 128
_RESTARTS = 5
_RESTART_WINDOW = 60.0


def context_of(port: int) -> str:
    return "serve" if port == PORT else f"serve-{port}"


def stop_command(port: int) -> str:
    return "infctl serve --stop" + ("" if port == PORT else f" --port {port}")


async def serve(
    port: int,
    make_plan: Callable[[], ServePlan],
    on_progress: OnProgress,
    announce: Callable[[ServePlan, str, str], None],
    *,
    detach: bool,
    cors_origins: str,
) -> None:
    """Start the cluster and `announce` its URL and task; unless `detach`, run until cancelled. Raises InfctlError."""
    layout = layout_of(port)
    async with _owned(port, on_progress):
        plan = make_plan()  # only now, because an abandoned cluster would have occupied the GPUs
        (pool,) = specs_of([plan.document])
        assert isinstance(pool, PoolSpec)
        role = pool.roles["unified"]
        _check_port(plan.host, port)
        options = _options(plan, layout, cors_origins, gpus=role.placement.use_gpus)
        cluster = LocalCluster(layout, on_progress, listen=f"{in_url(plan.host)}:{port}", options=options)
        detached = False
        try:
            endpoints = await cluster.start_etcd()
            _note(layout, context=load_contexts().current)
            save_context(Context(context_of(port), endpoints, cluster.keys.cluster), make_current=True)
            if role.template.model_path == str(layout.sim_model):
                await cluster.write_sim_model()
            store = EtcdStore(endpoints)
            try:
                await _forget_last_run(store, cluster.keys, layout, pool.name)
                groups = GroupWatch(
                    store, cluster.keys, layout, (), on_progress, _START_DEADLINE, retries=False, pool=pool
                )
                url = (await cluster.launch(store, endpoints, [pool], groups)).gateway
                published = (await store.range(cluster.keys.endpoints)).kvs
                task = task_of(decode(EndpointRecord, published[0].value).role) if published else ""
                announce(plan, url, task)
                if detach:
                    _note(layout, detached=url)
                    detached = True
                else:
                    await _supervise(cluster, groups, on_progress)
            finally:
                await store.close()
        finally:
            if not detached:
                for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):  # a second one must not leave engines
                    asyncio.get_running_loop().add_signal_handler(number, lambda: None)
                on_progress("stopping")
                await _stop(port)


async def stop(port: int | None) -> list[str]:
    """Stop the cluster on `port`, by default the only one, and return what was running. Raises UsageError."""
    if port is None:
        folders = layout_of(PORT).root.parent.glob("[0-9]*")
        ports = sorted(int(one.name) for one in folders if one.name.isdigit() and _running(int(one.name)))
        if len(ports) > 1:
            raise UsageError(f"models are served on ports {', '.join(map(str, ports))}", hint="choose one with --port")
        port = ports[0] if ports else PORT
    running = _running(port)
    if (owner := _owner(port)) is not None:
        send(owner, signal.SIGTERM)
        await wait_gone([owner], _STOP_DEADLINE)
        send(owner, signal.SIGKILL)  # it may be suspended
    return await _stop(port) or running


@contextlib.asynccontextmanager
async def _owned(port: int, on_progress: OnProgress) -> AsyncIterator[None]:
    """Own the port's state, and stop what an abandoned run left. Raises Conflict if it is in use, or ConfigError."""
    layout = layout_of(port)
    try:
        layout.root.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = os.open(layout.root / "lock", os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as error:
        hint = "set XDG_STATE_HOME to a writable folder"
        raise ConfigError(f"cannot keep state in {layout.root}: {error.strerror}", hint=hint) from None
    in_use = Conflict(
        f"infctl serve is already running on port {port}",
        reason="AlreadyServing",
        hint=f"choose another --port, or run {stop_command(port)}",
    )
    try:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise in_use from None
        if read_facts(layout).get("detached") and len(_running(port)) == len((NODED, GATEWAYD, "etcd")):
            raise in_use
        if left := await _stop(port):
            on_progress(f"stopped what an earlier run left: {', '.join(left)}")
        _note(layout, owner=asdict(ProcessRecord("serve", os.getpid(), start_ticks(os.getpid()) or 0, boot_id())))
        yield
    finally:
        os.close(lock)


def _owner(port: int) -> ProcessRecord | None:
    """Return the command that is starting or supervising the cluster."""
    with contextlib.suppress(KeyError, TypeError):
        owner = ProcessRecord(**read_facts(layout_of(port))["owner"])
        return owner if owner.alive else None
    return None


def _running(port: int) -> list[str]:
    cluster = LocalCluster(layout_of(port), lambda _: None)
    return [*(name for name in (NODED, GATEWAYD) if cluster.book.alive(name)), *cluster.etcd.running]


def _note(layout: Layout, **facts: object) -> None:
    write_facts(layout, read_facts(layout) | facts)


async def _stop(port: int) -> list[str]:
    """Stop the cluster's processes, and select the context that was current before it."""
    layout = layout_of(port)
    if not layout.root.exists():
        return []
    stopped = await LocalCluster(layout, lambda _: None).stop()
    contexts = load_contexts()
    before = read_facts(layout).get("context")
    remove_context(context_of(port))
    if contexts.current == context_of(port) != before and before in contexts.contexts:
        use_context(before)
    _note(layout, detached="")
    return stopped


def _check_port(host: str, port: int) -> None:
    """Raise ConfigError if the gateway could not listen, before any model is loaded."""
    try:
        socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()
    except (OSError, TypeError) as error:
        why = str(getattr(error, "strerror", error)).partition(" (while")[0]
        hint = "choose another --port or --host"
        raise ConfigError(f"cannot listen on {in_url(host)}:{port}: {why}", reason="PortTaken", hint=hint) from None


def _options(plan: ServePlan, layout: Layout, cors_origins: str, *, gpus: bool) -> DaemonOptions:
    """Write the daemons' files and return their arguments. Raises ConfigError."""
    # like plain SGLang: no event ids unless a client asks for them, and any model name is accepted
    gateway = ["--stream-ids", "on-request", f"--default-model={plan.model}", "--accept-any-model"]
    if cors_origins:
        gateway.append(f"--cors-origins={cors_origins}")
    if "client" not in plan.keys:
        gateway.append("--anonymous")
    if plan.keys:
        names = {hashlib.sha256(os.fsencode(key)).hexdigest(): name for name, key in plan.keys.items()}
        entries = [{"name": name, "sha256": digest, "operator": name == "admin"} for digest, name in names.items()]
        write_json(layout.root / "keys.json", {"keys": entries})
        (layout.root / "keys.json").chmod(0o600)
        gateway += ["--keys-file", str(layout.root / "keys.json")]
    if plan.tls:
        check_files(from_words(["", *plan.tls, ""]), "--ssl-certfile and --ssl-keyfile", "TLS for clients")
        gateway += ["--tls-cert", plan.tls[0], "--tls-key", plan.tls[1]]
    node: tuple[str, ...] = ()
    mounts = plan.document["spec"]["template"].get("mounts", [])
    if plan.hub_cache or gpus or mounts:  # a daemon without a file starts sooner
        settings = {"gpu": {"canary": "auto" if plan.warm_up else "off"}, "hub": {"cacheDir": plan.hub_cache}}
        write_json(layout.root / "node.json", settings | {"images": {"allowedMounts": mounts}})
        node = ("--config", str(layout.root / "node.json"))
    # in this directory, relative paths in the engine's flags mean what they would to plain SGLang
    return DaemonOptions(tuple(gateway), node, plan.directory, any_port=False, has_drill_key=False)


async def _forget_last_run(store: Store, keys: Keys, layout: Layout, pool: str) -> None:
    """Delete what must not outlive a run, so that new flags need no rollout: the pool with its replicas and revisions,
    drains, pauses, and the canary's known answer, which changes with flags such as --dtype."""
    pools = {pool, read_facts(layout).get("pool", pool)}
    stale = [keys.node_spec(NODE), keys.node_status(NODE), keys.controller_pause]
    for name in pools:
        stale += [key(name) for key in (keys.pool_spec, keys.pool_status, keys.pool_rollout, keys.pool_answer)]
        stale += [keys.disruption(name), keys.pool_launch_time(name)]
    for name, spec in (await read_prefixes(store, keys, ("groups",))).groups.items():
        if spec.pool in pools and spec.template_hash:
            stale += [key(name) for key in (keys.group_status, keys.group_hold, keys.endpoint, keys.group_spec)]
    for first in range(0, len(stale), _OPS_PER_TXN):
        await store.txn([], [Delete(key) for key in stale[first : first + _OPS_PER_TXN]])
    await store.txn([], [Delete(keys.pool_features(name), prefix=True) for name in pools])
    await store.txn([], [Delete(keys.pool_images(name), prefix=True) for name in pools])
    _note(layout, pool=pool)


async def _supervise(cluster: LocalCluster, groups: GroupWatch, on_progress: OnProgress) -> None:
    """Report changes of the groups, and restart infctl's own processes. Raises Crashed if they keep exiting."""
    restarts: list[float] = []
    while True:
        await asyncio.sleep(_POLL)
        gone = [name for name in (NODED, GATEWAYD) if cluster.book.alive(name) is None]
        if gone := gone + ([] if cluster.etcd.running else ["etcd"]):
            restarts = [*(at for at in restarts if time.monotonic() - at < _RESTART_WINDOW), time.monotonic()]
            if len(restarts) > _RESTARTS:
                raise Crashed(f"{gone[0]} keeps exiting", hint=f"logs are in {cluster.layout.root}")
            on_progress(f"{', '.join(gone)} exited; restarting")
            await cluster.revive()
        await groups.poll()
