"""The definition of a local cluster: its folders, engine profile and specs."""

import json
import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any

from infctl.client.local.interpreter import candidates, executables, has_sglang, sglang_python
from infctl.config.context import cache_home
from infctl.config.documents.policy import POLICY_NAME
from infctl.config.replace_file import open_replacement
from infctl.domain.engine import cores
from infctl.domain.errors import ConfigError

POOL = "demo"
MODEL = "demo"
NODE = "local"
GATEWAY = "local"
DRILL_KEY = "drill"  # a second tenant for drills; no secret, since these gateways also accept requests without a key
GROUPS = ("a", "b")
RANKS = 2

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
    """A cluster's paths, all under one root so that they can be removed together."""

    root: Path

    def etcd(self, members: int) -> Path:
        """Return etcd's data folder; each cluster size has its own."""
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
    def drill_keys(self) -> Path:
        return self.root / "drill-keys.json"

    @property
    def api_keys(self) -> Path:
        return self.root / "api-keys.json"

    @property
    def key_required(self) -> Path:
        """The file whose presence keeps `infctl serve` closed to clients without a key."""
        return self.root / "key-required"

    @property
    def sim_model(self) -> Path:
        return self.root / "model"

    @property
    def kv_store(self) -> Path:
        return self.root / "kv"

    @property
    def logs(self) -> Path:
        return self.root / "logs"

    @property
    def processes_file(self) -> Path:
        return self.root / "processes.json"

    @property
    def ports(self) -> Path:
        """The file with each gateway's last address, reused on restart."""
        return self.root / "ports.json"

    @property
    def facts(self) -> Path:
        return self.root / "cluster.json"


@dataclass(frozen=True, slots=True)
class Profile:
    """Engine settings of both groups. `real_model`: a user's model, run with one rank per group and warmed up."""

    engine: Engine
    python: str
    model_path: str
    args: tuple[str, ...] = ()
    env: dict[str, str] = field(default_factory=dict)
    start_deadline: float = 60.0
    max_running: int = 64
    max_queued: int = 128
    real_model: bool = False


def profile(engine: Engine, layout: Layout, *, streams: int = 1, model: str = "") -> Profile:
    """Return the profile of an engine; `model` replaces SGLang's tiny one. Raises ConfigError if SGLang is missing."""
    if engine is Engine.SIM:
        return Profile(
            engine=engine,
            python=sys.executable,
            model_path=str(layout.sim_model),
            # a surviving group must fit its own streams and those of the failed group
            max_running=max(64, 2 * streams + 16),
        )
    python = sglang_python()
    missing = []
    if str(python) not in candidates() or not python.exists():  # an unfinished installation is no candidate
        if other := next(filter(has_sglang, executables(candidates())), ""):
            python = Path(other)
        else:
            missing.append(str(python))
    tiny = cache_home() / "models" / "tiny-llama"
    if not model and not (tiny / "config.json").exists():
        missing.append(str(tiny / "config.json"))
    if missing:
        raise ConfigError(
            f"the real engine is not installed: {', '.join(missing)} not found",
            reason="EngineNotInstalled",
            hint="activate an environment that has SGLang and pass --model, or use --engine sim",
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
            # bind each rank to its own core; there is no NCCL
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
    """Return the documents of the pool and its two groups.

    `gpus` gives each rank a GPU, groups are spread over `nodes`, and `ports` fixes the engines' ports.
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
                **_placement(nodes[number % len(nodes)], number // len(nodes) if gpus else None),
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
                # this cluster exists to be broken: restart quickly and often
                "restart": {"maxDelaySeconds": 4.0, "attempts": 100},
            },
        }
        for number, name in enumerate(GROUPS)
    ]
    return [pool, *groups]


def replicated_pool(profile: Profile, *, per_node: int) -> dict[str, Any]:
    """Return the document of a pool whose template makes groups like those of `documents`."""
    pool, group, *_ = documents(profile)
    pool["spec"] |= {
        "replicas": len(GROUPS),
        "template": {key: value for key, value in group["spec"].items() if key not in ("pool", "node")},
        "placement": {"useGpus": False, "maxPerNode": per_node},
        "rollout": {"minHealthySeconds": 1},
    }
    return pool


def _own_cores(number: int) -> dict[str, str]:
    """Bind group `number` to its share of the cores that this process may use."""
    return cores.binding(cores.share(sorted(os.sched_getaffinity(0)), number, len(GROUPS), 1))


def _placement(node: str, number: int | None) -> dict[str, Any]:
    """Return a group's placement: with the node's `number`th set of GPUs, or with none."""
    if number is None:
        return {"node": node}
    return {"hosts": [{"node": node, "gpus": [str(number * RANKS + rank) for rank in range(RANKS)]}]}


def drill_policy() -> dict[str, Any]:
    """Return a policy that enables drills."""
    return {
        "apiVersion": "infctl/v1",
        "kind": "Policy",
        "metadata": {"name": POLICY_NAME},
        "spec": {"drills": {"enabled": True}},
    }


def write_facts(layout: Layout, facts: dict[str, Any]) -> None:
    write_json(layout.facts, facts)


def read_facts(layout: Layout) -> dict[str, Any]:
    return read_json(layout.facts)


def write_json(path: Path, content: dict[str, Any]) -> None:
    with open_replacement(path, durable=False) as file:
        file.write(json.dumps(content, indent=1).encode())


def read_json(path: Path) -> dict[str, Any]:
    """Read a JSON object; return {} if the file is missing or invalid."""
    try:
        content = json.loads(path.read_bytes())
    except OSError, ValueError:
        return {}
    return content if isinstance(content, dict) else {}
