"""Everything that is settled before a process of a launch exists: model, address, ports, where ranks meet, the command.

Kept true: what can be refused is refused here, with the reason, before anything is loaded; a host that joins takes what
the owner planned and chooses only its own port.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from infctl.domain.engine_flags import value_of
from infctl.domain.errors import StartFailed
from infctl.domain.model import Role
from infctl.store.records import GroupSpec, LaunchPlan
from infctl.store.stamp import now_text
from infctl_daemon.engine import argv as command_line
from infctl_daemon.engine import identity
from infctl_daemon.engine.canary import Canary
from infctl_daemon.engine.identity import Identity
from infctl_daemon.engine.probe import Engine
from infctl_daemon.engine.version import Version
from infctl_daemon.engine.version import check as check_version
from infctl_daemon.node.context import Context
from infctl_daemon.node.unsupported import unsupported
from infctl_daemon.proc import ports, procfs, spawn
from infctl_daemon.proc.state_file import write_durably

if TYPE_CHECKING:
    from infctl_daemon.node.launch import Launch

PORT_WAIT = 5.0  # after SIGKILL the kernel may hold a port for moments; longer means somebody else


def key_path(context: Context, launch: str) -> Path:
    return context.run_dir / "keys" / f"{launch}.yaml"


async def check_engine(spec: GroupSpec, warn: Callable[[str], None]) -> Version:
    """Return the version of the engine that `spec` starts. Raises StartFailed if it is missing or too old."""
    if spec.python and not os.access(spec.python, os.X_OK):
        raise StartFailed(f"interpreter {spec.python} does not exist or cannot be run")
    return await check_version(spec, spawn.scrubbed_env(os.environ, spec.env), warn)


async def prepare(context: Context, launch: Launch) -> command_line.Command:
    """Everything that can be refused before a process exists. Raises StartFailed or ConfigError with the reason."""
    spec = msgspec.structs.replace(launch.spec, model_path=launch.snapshot or launch.spec.model_path)
    if why := unsupported(spec):
        raise StartFailed(why)

    def warn(message: str) -> None:
        context.events.say("launch.warning", f"group/{spec.name}", message=message, launch=launch.name)
        context.log.warning(message, launch=launch.name)

    version = await check_engine(spec, warn)
    launch.model = await _identify(context, launch, spec)
    launch.address = context.address
    if not ports.is_ours(launch.address):
        raise StartFailed(f"{launch.address} is no address of this host: see address in node.yaml")
    # SGLang gives its certificate to the server of rank 0 alone (0.5.23)
    tls = context.engine_tls if launch.node_rank == 0 else None
    if tls is not None:
        await asyncio.to_thread(tls.make_ready)
        launch.encrypted = True
    launch.port = await _port(context, spec)
    rendezvous = _rendezvous(context, launch)
    if spec.role == Role.PREFILL:
        launch.bootstrap_port = command_line.bootstrap_port(rendezvous)
    _plan(launch, rendezvous)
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
        version=version,
        warn=warn,
    )
    await asyncio.to_thread(write_durably, launch.key_path, command_line.key_file(launch.api_key))
    give_engine(context, launch, launch.model)
    return command


async def _identify(context: Context, launch: Launch, spec: GroupSpec) -> Identity:
    """Read the model's identity, and check it against the owner's plan if there is one. Raises StartFailed.

    Older daemons know only the legacy revision. A launch in which one has a part is started under that revision.
    """
    plan = launch.plan
    older = {name for name, lease in context.world.nodes.items() if not lease.content_revisions}
    model = await asyncio.to_thread(
        identity.identify,
        spec.model_path,
        spec.tokenizer,
        spec.revision,
        spec.context_length,
        load_format=value_of(spec.engine_args, "--load-format") or "",
        need_legacy=not plan.content if plan else bool(older),
        pins=[launch.pool.canary_revision],
    )
    if plan is None:
        return replace(model, revision=model.legacy) if any(host.node in older for host in spec.placement) else model
    ours, theirs = (model.published, plan.content) if plan.content else (model.legacy, plan.revision)
    if ours != theirs:
        raise StartFailed(f"the model here has revision {ours}, and that of the owner {theirs}", reason="WrongRevision")
    return replace(model, revision=plan.revision)


def give_engine(context: Context, launch: Launch, model: Identity) -> Canary:
    """The ways to speak with the engine, once its address, key and model are known."""
    role, tls = Role(launch.spec.role), context.engine_tls.context if context.engine_tls else None
    half = role is not Role.UNIFIED
    launch.engine = Engine(context.http, context.kept, launch.url, launch.api_key, tls, half=half)
    launch.canary = Canary(
        launch.engine, model, launch.pool, context.node, group=launch.spec.name, say=context.events.say, role=role
    )
    return launch.canary


def _rendezvous(context: Context, launch: Launch) -> int:
    """Where the ranks meet: as planned, or another port at each launch. Raises StartFailed."""
    if launch.plan is not None:
        return launch.plan.rendezvous
    count = context.state.read(launch.spec.name).count
    hosts, most = len(launch.spec.placement), command_line.RENDEZVOUS_PORTS
    tries = (command_line.rendezvous_port(launch.port, count + i, hosts) for i in range(most))
    wanted = [command_line.bootstrap_port] if launch.spec.role == Role.PREFILL else []
    for port in tries:
        if all(ports.is_free(p, launch.address) for p in (port, *(of(port) for of in wanted))):
            return port
    raise StartFailed(f"no free rendezvous port above {launch.port}", reason="PortTaken")


def _plan(launch: Launch, rendezvous: int) -> None:
    """What the other hosts are to start, where there are some."""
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
    )


async def _port(context: Context, spec: GroupSpec) -> int:
    """The group's fixed port, the one it had, or a free one. Raises StartFailed when it is taken."""
    had = context.ports.get(spec.name) or context.state.read(spec.name).port
    wanted, wait = spec.port or had, PORT_WAIT if spec.port else 1.0
    promised = await asyncio.to_thread(procfs.promised_ports)
    port = 0
    if wanted and wanted not in promised and await ports.wait_free(wanted, wait, context.address):
        port = wanted if context.reserved.take(wanted, context.address) else 0
    if not port and spec.port:
        raise StartFailed(f"port {spec.port} is taken by another process", reason="PortTaken")
    if not port:
        others = {p for g, p in context.ports.items() if g != spec.name} | promised
        take = partial(context.reserved.take, host=context.address)
        port = ports.choose(f"{context.state_dir}/{spec.name}", others, context.address, take)
        if not port:
            raise StartFailed(f"no free port between {ports.FIRST} and {ports.LAST}", reason="PortTaken")
    if had and had != port:
        context.reserved.release(had)
    context.ports[spec.name] = port
    return port
