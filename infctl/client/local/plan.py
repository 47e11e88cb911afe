"""What a cluster on one machine is made of: its folders, its model, and the documents that are applied to it."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any

from infctl.config.context import cache_home
from infctl.config.policy import THE_ONE
from infctl.domain.errors import ConfigError

POOL = "demo"
MODEL = "demo"
NODE = "local"
GATEWAY = "local"
GROUPS = ("a", "b")
RANKS = 2
SGLANG_VERSION = "1.0.1"

# the real engine without a GPU; --sleep-on-idle: two idle groups would burn both cores of a small machine
_CPU_ARGS = (
    *("--device", "cpu", "--attention-backend", "torch_native", "--sampling-backend", "pytorch"),
    *("--mem-fraction-static", "0.1", "--max-total-tokens", "20000", "--sleep-on-idle"),
)


class Engine(StrEnum):
    SIM = "sim"
    SGLANG = "sglang"


@dataclass(frozen=True, slots=True)
class Layout:
    """Every path below one root, so that all of it can be removed at once."""

    root: Path

    def etcd(self, members: int) -> Path:
        """One member and three are different clusters with data of their own."""
        return self.root / ("etcd" if members == 1 else f"etcd{members}")

    @property
    def node_state(self) -> Path:
        return self.root / "node"

    @property
    def node_run(self) -> Path:
        return self.root / "run"

    @property
    def gateway_state(self) -> Path:
        return self.root / "gateway"

    @property
    def sim_model(self) -> Path:
        return self.root / "model"

    @property
    def logs(self) -> Path:
        return self.root / "logs"

    @property
    def book(self) -> Path:
        return self.root / "processes.json"

    @property
    def ports(self) -> Path:
        """Where each gateway listened last: it comes back there."""
        return self.root / "ports.json"

    @property
    def facts(self) -> Path:
        return self.root / "cluster.json"


@dataclass(frozen=True, slots=True)
class Profile:
    """How the two groups run. `real_model`: the user's model, with one rank a group, and warmed up."""

    engine: Engine
    python: str
    model_path: str
    args: tuple[str, ...] = ()
    env: dict[str, str] = field(default_factory=dict)
    start_deadline: float = 60.0
    max_running: int = 64
    max_queued: int = 128
    real_model: bool = False


def sglang_python() -> Path:
    """Return the interpreter that `make sglang` installs; the variable SGLANG selects the version."""
    built = cache_home() / f"sglang-{os.environ.get('SGLANG') or SGLANG_VERSION}"
    return Path(os.environ.get("INFCTL_SGLANG_ENV") or built) / "bin" / "python"


def profile(engine: Engine, layout: Layout, *, streams: int = 1, model: str = "") -> Profile:
    """Return the profile of an engine; `model` replaces SGLang's tiny one. Raises ConfigError if SGLang is missing."""
    if engine is Engine.SIM:
        return Profile(
            engine=engine,
            python=sys.executable,
            model_path=str(layout.sim_model),
            # a survivor carries its own streams and those of the dead group
            max_running=max(64, 2 * streams + 16),
        )
    python = sglang_python()
    tiny = cache_home() / "models" / "tiny-llama"
    needed = [python] if model else [python, tiny / "config.json"]
    missing = [str(p) for p in needed if not p.exists()]
    if missing:
        raise ConfigError(
            f"the real engine is not installed: {', '.join(missing)} not found",
            reason="EngineNotInstalled",
            hint="make sglang builds SGLang's environment and a tiny model (minutes, about 7 GB)",
        )
    return Profile(
        engine=engine,
        python=str(python),
        model_path=model or str(tiny),
        # in bfloat16 a real model's replay may round a near tie the other way
        args=(*_CPU_ARGS, "--dtype", "float32") if model else _CPU_ARGS,
        env={
            "SGLANG_USE_CPU_ENGINE": "1",
            "HF_HUB_OFFLINE": "1",
            "TOKENIZERS_PARALLELISM": "false",
            # each rank on a core of its own; there is no NCCL to look for
            "SGLANG_NCCL_SO_PATH": "/nonexistent",
            "SGLANG_CPU_OMP_THREADS_BIND": "0|1",
        },
        start_deadline=1800.0 if model else 600.0,
        max_running=8 + streams,
        max_queued=32,
        real_model=bool(model),
    )


def documents(
    profile: Profile, *, gpus: bool = False, nodes: Sequence[str] = (NODE,), ports: Mapping[str, int] | None = None
) -> list[dict[str, Any]]:
    """The pool and its two groups, as `infctl apply` reads them.

    `gpus`: each rank has a GPU of its own; `nodes` have the groups in turn; `ports`: of engines, where they are fixed.
    """
    pool = {
        "apiVersion": "infctl/v1",
        "kind": "Pool",
        "metadata": {"name": POOL},
        "spec": {"model": MODEL, "minReady": 1},
    }
    groups = [
        {
            "apiVersion": "infctl/v1",
            "kind": "Group",
            "metadata": {"name": name},
            "spec": {
                "pool": POOL,
                **_place(nodes[number % len(nodes)], number // len(nodes) if gpus else None),
                **({"port": ports[name]} if ports else {}),
                "engine": profile.engine.value,
                "python": profile.python,
                "modelPath": profile.model_path,
                "tensorParallel": 1 if profile.real_model else RANKS,
                "maxRunning": profile.max_running,
                "maxQueued": profile.max_queued,
                "engineArgs": list(profile.args),
                "env": profile.env | (_own_cores(number) if profile.real_model else {}),
                "health": {"warmup": profile.real_model},
                # it is there to be broken: who kills the same group ten times wants it back each time, and soon
                "restart": {"maxDelaySeconds": 4.0, "attempts": 100},
            },
        }
        for number, name in enumerate(GROUPS)
    ]
    return [pool, *groups]


def _own_cores(number: int) -> dict[str, str]:
    """Bind group `number` to its share of the cores that this process may use."""
    cores = sorted(os.sched_getaffinity(0))
    return {"SGLANG_CPU_OMP_THREADS_BIND": ",".join(map(str, cores[number :: len(GROUPS)] or cores))}


def _place(node: str, number: int | None) -> dict[str, Any]:
    """Where a group runs: with the GPUs of the node's group `number`, or without any."""
    if number is None:
        return {"node": node}
    return {"hosts": [{"node": node, "gpus": [str(number * RANKS + rank) for rank in range(RANKS)]}]}


def breakable() -> dict[str, Any]:
    """The policy of a cluster whose daemon may be asked for faults."""
    return {
        "apiVersion": "infctl/v1",
        "kind": "Policy",
        "metadata": {"name": THE_ONE},
        "spec": {"drills": {"enabled": True}},
    }


def write_facts(layout: Layout, facts: dict[str, Any]) -> None:
    write_json(layout.facts, facts)


def read_facts(layout: Layout) -> dict[str, Any]:
    return read_json(layout.facts)


def write_json(path: Path, content: dict[str, Any]) -> None:
    fresh = path.with_name(f".{path.name}.{os.getpid()}")
    fresh.write_text(json.dumps(content, indent=1), encoding="utf-8")
    os.replace(fresh, path)


def read_json(path: Path) -> dict[str, Any]:
    """The object in a file of ours; an empty one where there is none."""
    try:
        found = json.loads(path.read_bytes())
    except (OSError, ValueError):
        return {}
    return found if isinstance(found, dict) else {}
