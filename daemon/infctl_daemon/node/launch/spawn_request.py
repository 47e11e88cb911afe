"""Builds a launch's spawn request, with a temporary directory of its own and access for the engines' user."""

from __future__ import annotations

import hashlib
import os
import shutil
import tempfile
from dataclasses import replace
from pathlib import Path

from infctl.domain.engine.flags import value_of
from infctl_daemon.engine import plugin
from infctl_daemon.engine.argv import EngineCommand
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.proc import spawn
from infctl_daemon.proc.container import SpawnRequest
from infctl_daemon.proc.exit_records import log_path


def temporary_of(context: NodeContext, launch: str) -> Path:
    """SGLang leaves sockets in its temporary directory. The name is short, because a socket's path is limited."""
    ours = os.fsencode(context.state_dir / launch)  # several daemons on one machine may share a launch
    return Path(tempfile.gettempdir(), f"infctl-{hashlib.sha256(ours).hexdigest()[:10]}")


def remove_temporary(context: NodeContext, launch: str) -> None:
    shutil.rmtree(temporary_of(context, launch), ignore_errors=True)


def spawn_request(context: NodeContext, launch: Launch, command: EngineCommand) -> SpawnRequest:
    """Blocking. Raises OSError or StartFailed."""
    user, temporary = context.containers.user, temporary_of(context, launch.name)
    remove_temporary(context, launch.name)  # a member may start its part of a launch again
    temporary.mkdir(mode=0o700)
    env = spawn.scrubbed_env(os.environ, {"TMPDIR": str(temporary), **(user.env() if user else {}), **command.env})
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
    for word in command.argv:  # the key file and certificates
        if Path(word).is_relative_to(context.run_dir):
            user.share(Path(word), context.run_dir)
    # SGLang's default folder for persisted CUDA graphs is in the working directory
    persists_graphs = value_of(launch.spec.engine_args, "--cuda-graph-persistence") is not None
    return replace(request, user=user, cwd=user.home if persists_graphs and user.home.is_dir() else temporary)
