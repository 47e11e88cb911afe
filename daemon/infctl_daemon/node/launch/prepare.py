"""Prepares a launch before any process starts: model, address, ports and command line.

Whatever can be rejected is rejected here, before the model loads. A member follows the owner's plan and chooses only
its own port.
"""

import asyncio
import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import msgspec

from infctl.domain.engine import cores
from infctl.domain.engine.flags import TOKENIZER_PATH, rewritten, value_of
from infctl.domain.engine.hub import choose_load_format
from infctl.domain.errors import StartFailed
from infctl.domain.model import Role
from infctl.store.records.cluster import GroupSpec, LaunchPlan, PoolSpec
from infctl.store.stamp import now_text
from infctl_daemon.engine import argv as command_line
from infctl_daemon.engine import identity, kv_events, plugin
from infctl_daemon.engine.canary import Canary, arithmetic
from infctl_daemon.engine.client import EngineClient
from infctl_daemon.engine.identity import ModelIdentity
from infctl_daemon.engine.version import NOT_INSTALLED, Build, check_image
from infctl_daemon.engine.version import check as check_version
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch import gate, kv_store
from infctl_daemon.node.launch.kv_feed import KvFeed
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.node.launch.tokenizer import special_tokens, tokenizer_folder, tokenizer_for
from infctl_daemon.proc import oci, ports, procfs, spawn
from infctl_daemon.proc.engine_user import popen_as
from infctl_daemon.proc.host_checks import check_interpreter
from infctl_daemon.proc.state_file import write_durably

PORT_WAIT = 5.0  # the kernel may hold a port briefly after SIGKILL; any longer and another process has it


def key_path(context: NodeContext, launch: str) -> Path:
    return context.run_dir / "keys" / f"{launch}.yaml"


async def check_engine(context: NodeContext, spec: GroupSpec, warn: Callable[[str], None]) -> Build:
    """Return the build of the engine that `spec` starts. Raises StartFailed if it is missing or too old."""
    if spec.image and spec.engine == "sglang":
        image = await context.images.get(spec)
        return await check_image(spec, image.id, partial(_run_in_image, context, spec), warn)
    if spec.python and (problem := check_interpreter(spec.python)):
        raise StartFailed(f"{problem.message}; {problem.hint}")
    return await check_version(spec, engine_env(context, spec), warn, **popen_as(context.containers.user))


async def _run_in_image(context: NodeContext, spec: GroupSpec, code: str) -> tuple[int | None, bytes]:
    argv = [command_line.python_of(spec), "-c", code]
    result = await context.images.run(spec, (), argv, spec.env, oci.START_DEADLINE)
    if result.code not in (0, NOT_INSTALLED):
        why = result.err.decode() or "it did not answer"
        raise StartFailed(f"cannot run {argv[0]} in the image: {why}", reason="ImageUnavailable")
    return result.code, result.out


def engine_env(context: NodeContext, spec: GroupSpec) -> dict[str, str]:
    if spec.image:
        return dict(spec.env)
    user = context.containers.user
    return spawn.scrubbed_env(os.environ, {**context.inherited_env, **(user.env() if user else {}), **spec.env})


def local_spec(launch: Launch) -> GroupSpec:
    """Return the launch's spec with the downloaded folders in place of Hugging Face ids."""
    spec = launch.spec
    arguments = rewritten(spec.engine_args, TOKENIZER_PATH, lambda value: launch.tokenizer_snapshot or value)
    return msgspec.structs.replace(spec, model_path=launch.snapshot or spec.model_path, engine_args=arguments)


async def prepare(context: NodeContext, launch: Launch) -> command_line.EngineCommand:
    """Validate the launch and return its command. Raises StartFailed or ConfigError."""
    spec = local_spec(launch)
    if problem := why_unsupported(spec):
        raise StartFailed(problem)

    def warn(message: str) -> None:
        context.events.emit("launch.warning", f"group/{spec.name}", message=message, launch=launch.name)
        context.log.warning(message, launch=launch.name)

    build = await check_engine(context, spec, warn)
    launch.model = await _identify(context, launch, spec)
    launch.address = context.address
    if not ports.is_local_address(launch.address):
        raise StartFailed(f"{launch.address} is not an address of this host; check address in node.yaml")
    # SGLang gives its certificate to the server of rank 0 alone (0.5.23)
    tls = context.engine_tls if launch.node_rank == 0 else None
    if tls is not None:
        await asyncio.to_thread(tls.make_ready)
        launch.encrypted = True
    launch.port = await _choose_port(context, spec)
    rendezvous = _choose_rendezvous_port(context, launch)
    if spec.role == Role.PREFILL:
        launch.bootstrap_port = command_line.bootstrap_port(rendezvous)
    kv_event_args = _set_up_kv_events(context, launch, build, warn)
    launch.plugin_problem = plugin.why_off(spec)
    if launch.node_rank and not (launch.plugin_problem or (launch.plan and launch.plan.engine_plugin)):
        launch.plugin_problem = "the owner starts it without the plugin"
    kv_store_args = await kv_store.arguments(context, launch, build, warn)
    cache_args = kv_store.choose_cache_args(context, launch, build)
    gate_args = gate.add_gate(context, launch) if context.is_standby and not launch.loads_early else ()
    _create_plan(launch, rendezvous, cache_args)
    launch.key_path = key_path(context, launch.name)
    command = command_line.build(
        spec,
        served_model=launch.pool.model,
        revision=launch.model.revision,
        launch=launch.name,
        port=launch.port,
        address=launch.address,
        rendezvous=rendezvous,
        config=launch.key_path,
        host=launch.node_rank,
        leader=launch.plan.leader if launch.plan else "",
        tls=tls.flags if tls else (),
        gpus=context.gpus.as_indexes(spec.placement[launch.node_rank].gpus, in_image=bool(spec.image)),
        features=build.features,
        is_embedding=launch.model.is_embedding,
        warn=warn,
    )
    await asyncio.to_thread(write_durably, launch.key_path, command_line.key_file(launch.api_key, launch.admin_key))
    attach_engine(context, launch, launch.model)
    env = {**command.env, **core_binding(context, spec, launch.pool)}
    return replace(command, argv=(*command.argv, *kv_event_args, *kv_store_args, *cache_args, *gate_args), env=env)


def _set_up_kv_events(
    context: NodeContext, launch: Launch, build: Build, warn: Callable[[str], None]
) -> tuple[str, ...]:
    """Give the launch a KV feed if it can have one, and return the engine's arguments for that."""
    spec = launch.spec
    if launch.node_rank:
        return kv_events.arguments(None) if launch.plan is not None and launch.plan.kv_events else ()
    sockets = kv_events.sockets(context.run_dir, launch.name, kv_events.count_caches(spec))
    if spec.name in context.kv_events_failed:
        warn("starting without KV events, because an earlier launch failed in SGLang's code for them; see its log")
        return ()
    if not kv_events.should_publish(spec, launch.pool, build.features, sockets):
        return ()
    launch.kv_feed = KvFeed(launch.name, len(sockets))
    return kv_events.arguments(sockets[0])


async def _identify(context: NodeContext, launch: Launch, spec: GroupSpec) -> ModelIdentity:
    """Read the model's identity, and check it against the owner's plan if there is one. Raises StartFailed."""
    plan = launch.plan
    folder = context.state_dir / "tokenizers"
    user = context.containers.user
    tokenizer = await tokenizer_for(
        spec, folder, engine_env(context, spec), user, context.images if spec.image else None
    )
    model = await asyncio.to_thread(
        identity.identify,
        spec.model_path,
        tokenizer,
        spec.revision,
        spec.context_length,
        load_format=choose_load_format(launch.spec.model_path, value_of(spec.engine_args, "--load-format") or ""),
        pins=[launch.pool.canary_revision],
    )
    if plan is None:
        return model
    if model.published != plan.content:
        raise StartFailed(
            f"the model here has revision {model.published}, but the owner's has {plan.content}",
            reason="WrongRevision",
        )
    return replace(model, revision=plan.revision)


async def learn_special_tokens(context: NodeContext, launch: Launch) -> str:
    """Add the engine's BOS and end tokens to the model's identity. Return why that failed, or ""."""
    assert launch.model is not None
    if launch.spec.engine != "sglang":
        return ""
    spec = local_spec(launch)
    if not os.path.isabs(tokenizer_folder(spec)):  # a hub id: an adopted launch does not know its snapshot
        arguments = [*spec.engine_args, TOKENIZER_PATH, str(Path(launch.model.tokenizer).parent)]
        spec = msgspec.structs.replace(spec, engine_args=arguments)
    folder = context.state_dir / "special-tokens"
    try:
        build = await check_engine(context, spec, lambda message: None)  # `prepare` has warned already
        images = context.images if spec.image else None
        tokens = await special_tokens(
            spec, build.version, folder, engine_env(context, spec), context.containers.user, images
        )
    except StartFailed as error:
        return error.message
    eos_ids = tuple(sorted({*launch.model.eos_ids, *tokens.eos_ids}))
    launch.model = replace(launch.model, eos_ids=eos_ids, prompt_affixes=tokens.prompt_affixes)
    return ""


def attach_engine(context: NodeContext, launch: Launch, model: ModelIdentity) -> Canary:
    """Create the launch's engine client and canary, once its address, key and model are known."""
    role = Role(launch.spec.role)
    tls = context.engine_tls.context if context.engine_tls else None
    half = role is not Role.UNIFIED
    launch.engine = EngineClient(
        context.http, context.http_pool, launch.url, launch.api_key, tls, half=half, admin_key=launch.admin_key
    )
    launch.canary = Canary(
        launch.engine, model, launch.pool, context.node, group=launch.spec.name, emit=context.events.emit, role=role,
        arithmetic=arithmetic(launch.spec), dp=launch.spec.dp,
        dummy_weights=value_of(launch.spec.engine_args, "--load-format") == "dummy",
    )  # fmt: skip
    return launch.canary


def _choose_rendezvous_port(context: NodeContext, launch: Launch) -> int:
    """Return the planned rendezvous port, or choose a new one for this launch. Raises StartFailed."""
    if launch.plan is not None:
        return launch.plan.rendezvous
    count = context.state.read(launch.spec.name).count
    hosts = len(launch.spec.placement)
    for attempt in range(command_line.RENDEZVOUS_PORTS):
        port = command_line.rendezvous_port(launch.port, count + attempt, hosts)
        needed_ports = [port]
        if launch.spec.role == Role.PREFILL:
            needed_ports.append(command_line.bootstrap_port(port))
        if all(ports.is_free(needed, launch.address) for needed in needed_ports):
            return port
    raise StartFailed(f"no free rendezvous port above {launch.port}", reason="PortTaken")


def _create_plan(launch: Launch, rendezvous: int, cache_args: tuple[str, ...]) -> None:
    """Create the plan of a multi-host launch."""
    if launch.plan is not None or len(launch.spec.placement) == 1 or launch.model is None:
        return
    launch.plan = LaunchPlan(
        launch=launch.name,
        group=launch.spec.name,
        owner=launch.spec.node,
        spec=launch.spec,
        served_model=launch.pool.model,
        revision=launch.model.revision,
        content=launch.model.published,
        commit=launch.commit,
        leader=launch.address,
        rendezvous=rendezvous,
        url=launch.url,
        at=now_text(),
        kv_events=launch.kv_feed is not None,
        engine_plugin=not launch.plugin_problem,
        kv_store=launch.pool.kv_store if launch.kv_identity else None,
        cache_args=list(cache_args),
        kv_slices=True,
    )


async def _choose_port(context: NodeContext, spec: GroupSpec) -> int:
    """Return the group's fixed port, its previous port, or a free one. Raises StartFailed."""
    _release_unused_ports(context)
    owner = context.port_owner(spec.name)
    previous = context.ports.get(owner) or context.state.read(spec.name).port
    wanted = spec.port or previous
    wait = PORT_WAIT if spec.port else 1.0
    promised = await asyncio.to_thread(procfs.promised_ports)
    port = 0
    if wanted and wanted not in promised and await ports.wait_free(wanted, wait, context.address):
        port = wanted if context.port_reservations.take(wanted, context.address) else 0
    if not port and spec.port:
        raise StartFailed(f"port {spec.port} is taken by another process", reason="PortTaken")
    if not port:
        others = {taken for group, taken in context.ports.items() if group != owner} | promised
        take = partial(context.port_reservations.take, host=context.address)
        port = ports.choose(f"{context.state_dir}/{owner}", others, context.address, take)
        if not port:
            raise StartFailed(f"no free port between {ports.FIRST} and {ports.LAST}", reason="PortTaken")
    if previous and previous != port:
        context.port_reservations.release(previous)
    context.ports[owner] = port
    return port


def _release_unused_ports(context: NodeContext) -> None:
    """Free the ports of deleted groups. An engine that is still stopping keeps its own, by its command line."""
    for owner in list(context.ports):
        if context.cluster.listed and owner.partition("/")[0] not in context.cluster.owners:
            port = context.ports.pop(owner)
            if port not in context.ports.values():
                context.port_reservations.release(port)


def core_binding(context: NodeContext, spec: GroupSpec, pool: PoolSpec) -> dict[str, str]:
    """Reserve a CPU engine's share of the cores if its spec leaves that to the daemon, and return the variables."""
    if spec.env.get(cores.BIND) != cores.AUTO:
        return {}
    others = [other for other, _ in context.cluster.specs.values() if other.name != spec.name]
    context.cores = {other.name: context.cores[other.name] for other in others if other.name in context.cores}
    staying = [
        other.name for other in others if other.env.get(cores.BIND) == cores.AUTO and not _is_replaced(other, spec)
    ]
    group_count = len(staying) + 1
    if spec.template_hash and (role := pool.roles.get(spec.role)):  # its other replicas may not exist yet
        replicas = role.replicas + role.spares
        group_count = max(group_count, min(replicas, role.placement.max_per_node or replicas))
    share = context.cores[spec.name] = cores.least_used(
        sorted(os.sched_getaffinity(0)),
        group_count,
        spec.ranks_per_host,
        [taken for name, taken in context.cores.items() if name in staying],
        [taken for name, taken in context.cores.items() if name not in staying],
    )
    return {name: value for name, value in cores.binding(share).items() if name == cores.BIND or name not in spec.env}


def _is_replaced(other: GroupSpec, by: GroupSpec) -> bool:
    return other.pool == by.pool and other.template_hash != by.template_hash


def why_unsupported(spec: GroupSpec) -> str:
    """Return why this version cannot start the group, or ""."""
    if spec.role not in tuple(Role):
        return f"role {spec.role} is not supported by this version"
    if spec.role != Role.UNIFIED and spec.dp > 1:
        return f"role {spec.role} with {spec.dp} replicas is not supported; make each replica its own group"
    return ""
