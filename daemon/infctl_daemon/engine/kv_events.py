"""Decides whether a launch publishes KV events to its daemon, and gives the flag and the sockets for that."""

import hashlib
import json
import re
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path

from infctl.domain.engine.flags import attention_ranks, flag_name
from infctl.domain.model import Role
from infctl.domain.routing.policies import LEAST_LOADED
from infctl.store.records.cluster import GroupSpec, PoolSpec

FLAG = "--kv-events-config"
_LONGEST_PATH = 107  # of a Unix socket, in bytes
_BACKLOG = 2000  # messages that the engine keeps while the daemon is away
# With these the group publishes its own events, or has no prefix cache.
_CONFLICTING_FLAGS = (FLAG, "--disable-radix-cache")
_IN_TRACEBACK = re.compile(rb'File "[^"]*/(kv_events\w*|mem_cache/events|native_hash)\.py"')


def count_caches(spec: GroupSpec) -> int:
    """Count the group's prefix caches: one for each replica or attention rank. SGLang refuses more than its ranks."""
    return spec.dp * min(spec.tp, attention_ranks(spec.engine_args))


def sockets(run_dir: Path, launch: str, replicas: int) -> list[Path]:
    """Return each replica's socket. SGLang 0.5.23 starts replicas only if an `ipc://` address contains "inproc"."""
    name = "inproc-" + hashlib.sha256(launch.encode()).hexdigest()[:8]
    return [run_dir / "kv" / (f"{name}_dp{number}" if number else name) for number in range(replicas)]


def remove_sockets(run_dir: Path, launch: str) -> None:
    (first,) = sockets(run_dir, launch, 1)
    for socket in first.parent.glob(f"{first.name}*"):
        socket.unlink(missing_ok=True)


def should_publish(spec: GroupSpec, pool: PoolSpec, features: Sequence[str], paths: list[Path]) -> bool:
    """Check whether the launch should publish events, and can."""
    group_flags = [name for name in map(flag_name, spec.engine_args) if len(name) > len("--")]
    has_remote_caches = len(spec.placement) > 1 and count_caches(spec) > 1  # the sockets are on the first host
    return (
        pool.routing != LEAST_LOADED
        and spec.role != Role.DECODE
        and not has_remote_caches
        and "kv_events" in features
        and not any(flag.startswith(name) for flag in _CONFLICTING_FLAGS for name in group_flags)
        and len(bytes(paths[-1])) <= _LONGEST_PATH
        and find_spec("zmq") is not None  # a checkout may have been updated without its dependencies
    )


def is_in_traceback(log: bytes) -> bool:
    """Check whether an engine failed in its code for events, which for some models compiles a hash function."""
    return _IN_TRACEBACK.search(log) is not None


def arguments(socket: Path | None) -> tuple[str, ...]:
    """Return the engine's arguments. Further hosts of a group have no `socket`, but their ranks must behave alike."""
    config = {"publisher": "zmq", "endpoint": f"ipc://{socket}", "bind": False, "hwm": _BACKLOG}
    return FLAG, json.dumps(config if socket else {"publisher": "null"}, separators=(",", ":"))
