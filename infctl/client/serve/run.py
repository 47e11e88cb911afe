"""Starts, supervises and stops the cluster of `infctl serve`.

Invariants: one command at a time owns a port's state. Whatever ends a start, or a run in the foreground, stops every
process. An API key is stored only as its digest.
"""

import asyncio
import contextlib
import fcntl
import os
import signal
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import asdict, replace
from functools import partial

from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd_server import start_ticks
from infctl.client.local.cluster import GATEWAYD, NODED, DaemonOptions, LocalCluster, OnProgress, specs_of
from infctl.client.local.group_watch import GroupWatch
from infctl.client.local.plan import GATEWAY, NODE, Layout, read_facts, write_json
from infctl.client.local.processes import ProcessRecord, boot_id, send, wait_gone
from infctl.client.ops.gateway_drain import write_gateway_intent
from infctl.client.serve.api_keys import ServerKeys
from infctl.client.serve.client_port import ClientPort
from infctl.client.serve.instance import DEFAULT_PORT, Instance, list_candidates, list_instances
from infctl.client.serve.media import media_limits, media_sources
from infctl.client.serve.plan import ServePlan
from infctl.client.state.read import read_prefixes
from infctl.config.context import job_context
from infctl.config.host_address import in_url
from infctl.config.security.tls_files import check_files, from_settings
from infctl.domain.engine.embedding import task_of
from infctl.domain.errors import ConfigError, Conflict, Crashed, InfctlError, NotFound, UsageError
from infctl.domain.operations.intents import CLOSED, IntentKind
from infctl.ports.store import Delete, Store
from infctl.store.codec import decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord, PoolSpec
from infctl.store.records.intents import IntentStatus

_START_DEADLINE = 24 * 3600.0  # for a download of any size; the daemon ends a launch that stalls
_STOP_DEADLINE = 60.0
_DRAIN_DEADLINE = 900.0
_DRAIN_REASON = "SIGTERM"
_POLL = 0.5
_OPS_PER_TXN = 100  # etcd allows 128
_RESTARTS = 5  # within the window; more crashes in so short a time have a cause that no restart removes
_RESTART_WINDOW = 60.0


def stop_command(port: int) -> str:
    return "infctl serve --stop" + ("" if port == DEFAULT_PORT else f" --port {port}")


async def serve(
    port: int,
    make_plan: Callable[[Layout], ServePlan],
    on_progress: OnProgress,
    announce: Callable[[ServePlan, str, str], None],
    *,
    detach: bool,
    cors_origins: str,
) -> None:
    """Start the cluster and `announce` its URL and task. Raises InfctlError.

    Unless `detach`, run until cancelled, or until requests have finished after SIGTERM.
    """
    async with _own_instance(port, on_progress) as instance:
        layout = instance.layout
        plan = make_plan(layout)  # only now, because an abandoned cluster would have occupied the GPUs
        (pool,) = specs_of([plan.document])
        assert isinstance(pool, PoolSpec)
        role = pool.roles["unified"]
        options = _options(plan, layout, cors_origins, gpus=role.placement.use_gpus)
        client_port = ClientPort(plan.host, port)
        options = replace(options, sockets=client_port.sockets)
        cluster = LocalCluster(layout, on_progress, listen=f"{in_url(plan.host)}:{port}", options=options)
        detached = False
        try:
            endpoints = await cluster.start_etcd()
            instance.add_context(endpoints, cluster.keys.cluster)
            if role.template.model_path == str(layout.sim_model):
                await cluster.write_sim_model()
            async with EtcdStore(endpoints) as store:
                await _forget_last_run(store, cluster.keys, instance, pool.name)
                server_keys = ServerKeys(store, cluster.keys, layout)
                async with server_keys.lock():
                    await server_keys.start(plan.keys, lambda warning: on_progress(f"warning: {warning}"))
                for other in (await read_prefixes(store, cluster.keys, ("pools",))).pools:
                    on_progress(
                        f"note: pool/{other} of an earlier run starts too; infctl delete pool/{other} removes it"
                    )
                groups = GroupWatch(
                    store, cluster.keys, layout, (), on_progress, _START_DEADLINE, retries=False, pool=pool
                )
                url = (await cluster.launch(store, endpoints, [pool], groups)).gateway
                published = (await store.range(cluster.keys.endpoints)).kvs
                task = task_of(decode(EndpointRecord, published[0].value).role) if published else ""
                for warning in await groups.list_warnings():
                    if warning not in plan.notes:
                        on_progress(f"warning: {warning}")
                terminated = asyncio.Event()
                if not detach:
                    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, terminated.set)
                announce(plan, url, task)
                if detach:
                    instance.record(detached=url)
                    detached = True
                else:
                    on_restart = partial(client_port.await_gateway, url)
                    await _supervise(cluster, store, groups, on_progress, terminated, on_restart)
                    client_port.close()
                    terminated.clear()
                    on_progress("waiting for running requests; send SIGTERM again to stop now")
                    await _drain(cluster, store, terminated)
        finally:
            client_port.close()
            if not detached:
                for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):  # a second one must not leave engines
                    asyncio.get_running_loop().add_signal_handler(number, lambda: None)
                on_progress("stopping")
                await _stop(instance)


async def stop(port: int | None) -> list[str]:
    """Stop the cluster on `port`, by default the only one, and return what was running. Raises UsageError."""
    instance = _choose_instance(port)
    if instance is None:
        return []
    running = _list_running(instance)
    if (owner := _find_owner(instance)) is not None:
        deadline = time.monotonic() + _STOP_DEADLINE
        send(owner, signal.SIGTERM)
        while not await wait_gone([owner], 2 * _POLL) and time.monotonic() < deadline:
            send(owner, signal.SIGTERM)  # ends the drain
        send(owner, signal.SIGKILL)  # it may be suspended
    return await _stop(instance) or running


def _choose_instance(port: int | None) -> Instance | None:
    """Return the instance to stop. A job must name the port of one that it has not started. Raises UsageError."""
    instances = [instance for instance in list_instances() if port in (None, instance.port)]
    if job_context() and not port:
        instances = [instance for instance in instances if read_facts(instance.layout).get("job") == job_context()]
    running = list(filter(_list_running, instances))
    if len(running) > 1:
        ports = ", ".join(str(instance.port) for instance in running)
        raise UsageError(f"models are served on ports {ports}", hint="choose one with --port, or cancel its job")
    if running:
        return running[0]
    # its daemons may have been killed, and have left engines
    return next((instance for instance in instances if instance.port in (port, DEFAULT_PORT)), None)


@contextlib.asynccontextmanager
async def _own_instance(port: int, on_progress: OnProgress) -> AsyncIterator[Instance]:
    """Own the port's state, and stop what an abandoned run left. Raises Conflict if it is in use, or ConfigError."""
    for instance in list_candidates(port):
        lock = _open_lock(instance.layout)
        try:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                continue
            if read_facts(instance.layout).get("detached") and _is_whole(instance):
                continue
            if leftovers := await _stop(instance):
                on_progress(f"stopped what an earlier run left: {', '.join(leftovers)}")
            owner = ProcessRecord("serve", os.getpid(), start_ticks(os.getpid()) or 0, boot_id())
            instance.record(owner=asdict(owner))
            yield instance
            return
        finally:
            os.close(lock)
    raise Conflict(
        f"infctl serve is already running on port {port}",
        reason="AlreadyServing",
        hint=f"choose another --port, or run {stop_command(port)}",
    )


def _open_lock(layout: Layout) -> int:
    try:
        layout.root.mkdir(mode=0o700, parents=True, exist_ok=True)
        return os.open(layout.root / "lock", os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as error:
        hint = "set XDG_STATE_HOME to a writable folder"
        raise ConfigError(f"cannot keep state in {layout.root}: {error.strerror}", hint=hint) from None


def _find_owner(instance: Instance) -> ProcessRecord | None:
    """Return the command that is starting or supervising the cluster."""
    with contextlib.suppress(KeyError, TypeError):
        owner = ProcessRecord(**read_facts(instance.layout)["owner"])
        return owner if owner.alive else None
    return None


def _list_running(instance: Instance) -> list[str]:
    cluster = LocalCluster(instance.layout, lambda _: None)
    return [*(name for name in (NODED, GATEWAYD) if cluster.processes.alive(name)), *cluster.etcd.running]


def _is_whole(instance: Instance) -> bool:
    return len(_list_running(instance)) == len((NODED, GATEWAYD, "etcd"))


async def _drain(cluster: LocalCluster, store: Store, terminated: asyncio.Event) -> None:
    """Wait until the gateway is idle, it or the daemon has exited, or `terminated` is set."""
    async with asyncio.TaskGroup() as tasks:
        drain = tasks.create_task(_drain_gateway(cluster, store))
        # Slurm and systemd may have sent the signal to the daemons as well.
        while not drain.done() and all(map(cluster.processes.alive, (NODED, GATEWAYD))) and not terminated.is_set():
            await asyncio.wait([drain], timeout=_POLL)
        drain.cancel()


async def _drain_gateway(cluster: LocalCluster, store: Store) -> None:
    """Return once the gateway is idle, or at the deadline. Without etcd, it finishes its streams and exits."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_DRAIN_DEADLINE):
            try:
                while not await _try_drain(store, cluster.keys):  # noqa: ASYNC110
                    await asyncio.sleep(_POLL)
            except InfctlError:
                if gateway := cluster.processes.alive(GATEWAYD):
                    send(gateway, signal.SIGUSR1)
                    await wait_gone([gateway], _DRAIN_DEADLINE)


async def _try_drain(store: Store, keys: Keys) -> bool:
    """Return False if an undrain or a lost lease got in the way. Raises InfctlError."""
    target = f"gateway/{GATEWAY}"
    try:
        drain = await write_gateway_intent(store, keys, IntentKind.DRAIN, target, _DRAIN_REASON, _DRAIN_DEADLINE)
        while True:
            kv = await store.get(keys.intent_status(drain.intent.intent, GATEWAY))
            status = decode(IntentStatus, kv.value) if kv else None
            if status is not None and status.state in CLOSED:
                return status.outcome == "drained"
            await asyncio.sleep(_POLL)
    except NotFound:
        return False


async def _stop(instance: Instance) -> list[str]:
    """Stop the cluster's processes, and select the context that was current before it."""
    try:
        return await LocalCluster(instance.layout, lambda _: None).stop()
    finally:
        instance.remove_context()
        instance.record(detached="")


def _options(plan: ServePlan, layout: Layout, cors_origins: str, *, gpus: bool) -> DaemonOptions:
    """Write the daemons' files and return their arguments. Raises ConfigError."""
    # like plain SGLang: no event ids unless a client asks for them, and a single model answers to any name
    gateway = ["--stream-ids", "on-request", f"--default-model={plan.model}", "--lone-model-takes-any-name"]
    if cors_origins:
        gateway.append(f"--cors-origins={cors_origins}")
    gateway.append("--public-metrics")  # as in SGLang, too
    gateway += ["--keys-file", str(layout.api_keys)]
    if plan.tls:
        check_files(from_settings(["", *plan.tls, ""]), "--ssl-certfile and --ssl-keyfile", "TLS for clients")
        gateway += ["--tls-cert", plan.tls[0], "--tls-key", plan.tls[1]]
    engine_args = plan.document["spec"]["template"].get("engineArgs", [])
    gateway.append(f"--media-url-hosts={','.join(media_sources(engine_args, plan.directory))}")
    images = media_limits(engine_args) | plan.gateway_limits.get("images", {})
    if images or plan.gateway_limits:
        write_json(layout.root / "gateway.json", plan.gateway_limits | {"images": images})
        gateway += ["--config", str(layout.root / "gateway.json")]
    node: tuple[str, ...] = ("--inherit-env",)
    mounts = plan.document["spec"]["template"].get("mounts", [])
    if plan.hub_cache or gpus or mounts or plan.runtime != "auto" or job_context():  # without a file it starts sooner
        settings = {
            "gpu": {"canary": "auto" if plan.warm_up else "off", **plan.gpu_settings},
            "hub": {"cacheDir": plan.hub_cache},
            "images": {"allowedMounts": mounts, "runtime": plan.runtime},
            "container": "session" if job_context() else "auto",  # a systemd unit would leave the job's limits
        }
        write_json(layout.root / "node.json", settings)
        node += ("--config", str(layout.root / "node.json"))
    # in this directory, relative paths in the engine's flags mean what they would to plain SGLang
    return DaemonOptions(tuple(gateway), node, plan.directory, any_port=False, has_drill_key=False)


async def _forget_last_run(store: Store, keys: Keys, instance: Instance, pool: str) -> None:
    """Delete what must not outlive a run, so that new flags need no rollout: the pool with its replicas and revisions,
    drains, pauses, and the canary's known answer, which changes with flags such as --dtype."""
    facts = read_facts(instance.layout)
    pools = {pool, facts.get("pool", pool)}
    stale = [keys.node_spec(NODE), keys.node_status(NODE), keys.controller_pause]
    snapshot = await read_prefixes(store, keys, ("groups", "intents"))
    for name, intent in snapshot.intents.items():
        if intent.reason == _DRAIN_REASON and intent.target == f"gateway/{GATEWAY}":
            stale += [keys.intent(name), keys.intent_status(name, GATEWAY)]
    for name in pools:
        stale += [key(name) for key in (keys.pool_spec, keys.pool_status, keys.pool_rollout, keys.pool_answer)]
        stale += [keys.disruption(name), keys.pool_launch_time(name)]
    for name, spec in snapshot.groups.items():
        if spec.pool in pools and spec.template_hash:
            stale += [key(name) for key in (keys.group_status, keys.group_hold, keys.endpoint, keys.group_spec)]
    for first in range(0, len(stale), _OPS_PER_TXN):
        await store.txn([], [Delete(key) for key in stale[first : first + _OPS_PER_TXN]])
    await store.txn([], [Delete(keys.pool_features(name), prefix=True) for name in pools])
    await store.txn([], [Delete(keys.pool_images(name), prefix=True) for name in pools])
    instance.record(pool=pool)


async def _supervise(
    cluster: LocalCluster,
    store: EtcdStore,
    groups: GroupWatch,
    on_progress: OnProgress,
    terminated: asyncio.Event,
    on_gateway_restart: Callable[[], None],
) -> None:
    """Report changes of the groups, and restart infctl's own processes.

    Raises InfctlError if the daemon or the gateway cannot be kept running. While they run, they serve without etcd.
    """
    restarts: list[float] = []
    has_etcd_start_failed = False
    while True:
        await asyncio.sleep(_POLL)
        if terminated.is_set():
            return
        if not cluster.etcd.running:
            report = (lambda _: None) if has_etcd_start_failed else on_progress  # once for each outage
            has_etcd_start_failed = not await _restart_etcd(cluster, report)
        gone = [name for name in (NODED, GATEWAYD) if cluster.processes.alive(name) is None]
        if gone:
            restarts = [*(at for at in restarts if time.monotonic() - at < _RESTART_WINDOW), time.monotonic()]
            if len(restarts) > _RESTARTS:
                log_tail = cluster.log_tail(gone[0], lines=3)
                raise Crashed(f"{gone[0]} keeps exiting:\n{log_tail}", hint=f"logs are in {cluster.layout.root}")
            on_progress(f"{', '.join(gone)} exited; restarting")
            await cluster.revive()
            if GATEWAYD in gone:
                on_gateway_restart()
        if store.is_replaced:
            on_progress("etcd has lost its data; the engines keep running, and infctl doctor says what to do")
            store.accept_replacement()
        await groups.poll()


async def _restart_etcd(cluster: LocalCluster, on_progress: OnProgress) -> bool:
    """Try once, and return whether etcd runs."""
    on_progress("etcd exited; restarting")
    try:
        await cluster.etcd.start()
    except (InfctlError, OSError) as error:
        on_progress(f"until etcd starts, requests are served but a crashed engine is not restarted: {error}")
        return False
    return True
