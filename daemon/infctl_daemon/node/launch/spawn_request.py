"""Builds a launch's spawn request, with a temporary directory of its own and access for the engines' user."""

import hashlib
import os
import shutil
import tempfile
from dataclasses import replace
from pathlib import Path

from infctl.domain.engine.flags import TOKENIZER_PATH, value_of
from infctl.domain.engine.mounts import Mount
from infctl.store.records.kv_store import folder_of
from infctl_daemon.engine import kv_events, plugin
from infctl_daemon.engine.argv import EngineCommand
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.images import LocalImage, mount_model
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.proc import spawn
from infctl_daemon.proc.container import SpawnRequest
from infctl_daemon.proc.exit_records import log_path
from infctl_daemon.proc.oci_arguments import ContainerRequest

_MAX_TEMPORARY_BYTES = 107 - len("/tmp12345678")  # a socket's path, less the name that SGLang gives it


def temporary_of(context: NodeContext, launch: str) -> Path:
    """SGLang leaves sockets in its temporary directory. The name is short, because a socket's path is limited."""
    identity = os.fsencode(context.state_dir / launch)  # several daemons on one machine may share a launch
    path = Path(tempfile.gettempdir(), f"infctl-{hashlib.sha256(identity).hexdigest()[:10]}")
    return path if len(bytes(path)) <= _MAX_TEMPORARY_BYTES else Path("/tmp", path.name)


def remove_temporary(context: NodeContext, launch: str) -> None:
    shutil.rmtree(temporary_of(context, launch), ignore_errors=True)


def _create_temporary(context: NodeContext, launch: str) -> Path:
    remove_temporary(context, launch)  # a member may start its part of a launch again
    temporary = temporary_of(context, launch)
    temporary.mkdir(mode=0o700)
    return temporary


def container_request(
    context: NodeContext, launch: Launch, command: EngineCommand, image: LocalImage
) -> ContainerRequest:
    """As `spawn_request`, for a group with an image. The launch's files have the same paths inside as outside."""
    assert launch.key_path is not None
    spec = launch.spec
    model_path = launch.snapshot or spec.model_path
    temporary = _create_temporary(context, launch.name)
    env = {"TMPDIR": str(temporary), **command.env}
    if spec.engine == "sglang" and not launch.plugin_problem:
        env = plugin.provide(temporary / "plugin", {"PYTHONPATH": image.env.get("PYTHONPATH", ""), **env})
    readable = [launch.key_path]
    if launch.encrypted and context.engine_tls is not None:
        readable += [Path(argument) for argument in context.engine_tls.flags if os.path.isabs(argument)]
    if (user := context.containers.user) is not None:
        os.chown(temporary, user.uid, user.gid)
        for path in readable:
            user.share(path, context.run_dir)
    if launch.kv_feed is not None:  # the folder, because each daemon creates the sockets anew
        sockets = kv_events.sockets(context.run_dir, launch.name, 1)[0].parent
        sockets.mkdir(mode=0o700, exist_ok=True)
        readable.append(sockets)
    writable = [temporary]
    if launch.kv_identity and launch.pool.kv_store is not None:
        writable.append(folder_of(launch.pool.kv_store.path, context.keys.cluster, spec.pool))
    mounts = [Mount(str(path), str(path), path in writable) for path in readable + writable]
    model_mounts = mount_model(model_path)
    if tokenizer := value_of(command.argv, TOKENIZER_PATH):
        model_mounts += [mount for mount in mount_model(tokenizer) if mount not in model_mounts]
    return context.images.build_request(spec, image, command.argv, env, model_mounts + mounts)


def spawn_request(context: NodeContext, launch: Launch, command: EngineCommand) -> SpawnRequest:
    """Blocking. Raises OSError or StartFailed."""
    user = context.containers.user
    temporary = _create_temporary(context, launch.name)
    launch_env = {"TMPDIR": str(temporary), **(user.env() if user else {}), **command.env}
    env = spawn.scrubbed_env(os.environ, context.inherited_env | launch_env)
    if launch.spec.engine == "sglang" and not launch.plugin_problem:
        env = plugin.provide(temporary / "plugin", env)
    request = SpawnRequest(launch.name, command.argv, env, log_path(context.state_dir, launch.name))
    if user is None:
        return request
    if not user.home.exists() and user.home.parent.is_dir() and os.access(user.home.parent, os.W_OK):
        user.home.mkdir(mode=0o700, exist_ok=True)
        os.chown(user.home, user.uid, user.gid)
    os.chown(temporary, user.uid, user.gid)
    user.check_reads(Path(command.argv[0]))
    user.check_reads_model(Path(launch.snapshot or launch.spec.model_path))
    for argument in command.argv:  # the key file and certificates
        if Path(argument).is_relative_to(context.run_dir):
            user.share(Path(argument), context.run_dir)
    # SGLang's default folder for persisted CUDA graphs is in the working directory
    persists_graphs = value_of(launch.spec.engine_args, "--cuda-graph-persistence") is not None
    return replace(request, user=user, cwd=user.home if persists_graphs and user.home.is_dir() else temporary)
