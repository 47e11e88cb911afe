"""Turns the command line of `infctl deploy` into a pool for a running cluster.

Invariants: after a model, SGLang's flags replace those of the pool's template; after `pool/NAME` the others stay. Any
other setting changes only if its option is given.
"""

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from infctl.client.local import host
from infctl.client.local.plan import Engine
from infctl.client.local.processes import boot_id
from infctl.client.ops.diff import canonical
from infctl.client.serve import plan
from infctl.client.serve.arguments import SglangArguments
from infctl.client.serve.flag_edits import edit_flags
from infctl.client.serve.image import add_image
from infctl.config.node_defaults import SGLANG_PYTHON
from infctl.domain.engine.flags import split_flags, value_of
from infctl.domain.errors import ConfigError, Conflict, UsageError
from infctl.domain.ids import check_name
from infctl.store.records.cluster import GroupSpec, PoolSpec
from infctl.view.state.rollout import pool_named
from infctl.view.state.snapshot import Snapshot

_MAX_NAME = 48  # leaves room for the suffixes of its groups
_ENGINE_HINT = "name the nodes' interpreter with --python, or an image with --image"
_INSTALL_HINT = f"repeat infctl cluster init or join with --install-sglang, or {_ENGINE_HINT}"
_KEYS = "keys belong to the gateways; see infctl auth key"
_TLS = "certificates belong to the gateways; set tls in gateway.yaml"
_GPUS = "the controller chooses GPUs; --gpus narrows its choice"
_REFUSED = {
    **dict.fromkeys(("--api-key", "--admin-api-key"), _KEYS),
    **dict.fromkeys(("--ssl-certfile", "--ssl-keyfile"), _TLS),
    **dict.fromkeys(("--base-gpu-id", "--gpu-id-step"), _GPUS),
}
_IGNORED = {
    **dict.fromkeys(("--host", "--port"), "clients reach every model through the cluster's gateways"),
    "--node-rank": "one command starts all hosts of a group",
}
_FROM_FLAGS = ("maxRunning", "expertParallel", "contextLength", "deterministic", "revision")  # absent unless given


@dataclass(frozen=True, slots=True, kw_only=True)
class DeployOptions:
    """None or empty: not given."""

    name: str
    replicas: int | None
    minimum: int | None
    maximum: int | None
    idle_seconds: float | None
    min_stay_seconds: float | None
    engine: Engine | None
    python: str
    image: str
    mounts: Sequence[str]
    selector: Mapping[str, str]
    gpus: Sequence[str]
    kv_store: str | None
    kv_in_memory: bool = False
    warm_up: bool | None
    standby: bool | None
    pool: str = ""  # named in place of a model
    unset: Sequence[str] = ()


def check_flags(arguments: SglangArguments) -> list[str]:
    """Return notes on the flags. Raises UsageError for those that a cluster cannot honour."""
    if refused := [f"{flag} cannot be honoured: {why}" for flag, why in _REFUSED.items() if flag in arguments.taken]:
        raise UsageError("\n".join(refused), reason="FlagRefused")
    notes = [f"{flag} is ignored: {why}" for flag, why in _IGNORED.items() if flag in arguments.taken]
    if value_of(arguments.rest, "--download-dir"):
        notes.append("--download-dir does not apply to the model: each node has its own hub.cacheDir")
    return [*arguments.notes, *notes]


class Deployment:
    """`document` is the pool as `infctl apply` takes it. Raises UsageError, ConfigError, NotFound or Conflict.

    `has_control_hosts`: the cluster is from `infctl cluster init`, so its hosts may have infctl's own SGLang.
    """

    def __init__(
        self, arguments: SglangArguments, options: DeployOptions, snapshot: Snapshot, *, has_control_hosts: bool
    ) -> None:
        self._has_control_hosts = has_control_hosts
        self._arguments = arguments
        self._options = options
        self._snapshot = snapshot
        self._is_local = {lease.boot_id for lease in snapshot.node_leases.values()} == {boot_id()}
        self.notes: list[str] = []
        templates = [role.template for _, pool in sorted(snapshot.pools.items()) for role in pool.roles.values()]
        self._others = [*templates, *snapshot.groups.values()]
        if options.pool:
            pool = pool_named(snapshot, options.pool)
            name = pool.name
            model = arguments.text("--served-model-name") or pool.model
            path = self._read_model()[1] if arguments.text("--model-path") else ""
        else:
            model, path = self._read_model()
            name = check_name(options.name.removeprefix("pool/"), "--name") if options.name else ""
            name = name or self._choose_name(model)
        self._existing = snapshot.pools.get(name)
        self.document = _read_pool(self._existing) if self._existing else _make_pool(name)
        self._spec = self.document["spec"]
        self._spec["model"] = model
        self._template = self._spec["template"]
        self._template["modelPath"] = path or self._template["modelPath"]
        self._set_size()
        self._set_engine()
        if options.kv_store is not None:
            plan.add_kv_store(self.document, options.kv_store, dry_run=True)
        if options.kv_in_memory:
            plan.add_kv_memory(self.document)

    def _read_model(self) -> tuple[str, str]:
        simulated = (spec.model_path for spec in self._others if spec.engine == Engine.SIM)
        engine = self._options.engine or Engine.SGLANG
        return plan.read_model(self._arguments, engine, next(simulated, ""), may_be_elsewhere=True)

    def _choose_name(self, model: str) -> str:
        pools = self._snapshot.pools
        serving = sorted(name for name, pool in pools.items() if pool.model == model)
        if len(serving) > 1:
            raise UsageError(f"{' and '.join(serving)} serve {model}", hint="choose a pool with --name")
        if serving:
            return serving[0]
        words = re.findall(r"[a-z0-9]+", model.rstrip("/").rpartition("/")[2].lower())
        name = "-".join(words)[:_MAX_NAME].rstrip("-") or "model"
        if name in pools:
            hint = f"choose another --name, or replace that model with --name {name}"
            raise Conflict(f"pool/{name} serves {pools[name].model}", hint=hint)
        return name

    def _set_size(self) -> None:
        options = self._options
        spec = self._spec
        rules = {
            "minReplicas": options.minimum,
            "maxReplicas": options.maximum,
            "scaleDownSeconds": options.idle_seconds,
            "minStaySeconds": options.min_stay_seconds,
        }
        rules = {key: value for key, value in rules.items() if value is not None}
        if options.replicas is not None:
            if rules:
                raise UsageError("pass either --replicas, or the options of autoscaling")
            spec["replicas"] = options.replicas
            spec.pop("autoscale", None)
        elif rules:
            if "autoscale" not in spec and options.minimum is None and options.maximum is None:
                raise UsageError("--idle and --min-stay need autoscaling", hint="add --min 0")
            limits = {"minReplicas": 1, "maxReplicas": max(1, spec["replicas"])}
            autoscale = spec["autoscale"] = limits | spec.get("autoscale", {}) | rules
            if options.maximum is None:
                autoscale["maxReplicas"] = max(autoscale["maxReplicas"], autoscale["minReplicas"])
            spec["replicas"] = min(max(spec["replicas"], autoscale["minReplicas"]), autoscale["maxReplicas"])
        fewest = spec["autoscale"]["minReplicas"] if "autoscale" in spec else spec["replicas"]
        if fewest <= 1 and spec["launchWaitSeconds"] and spec["minReady"] == 1:
            spec["minReady"] = 0  # or without free GPUs no change could roll out; requests wait meanwhile
        if fewest <= 1 and not self._existing:
            self._template["restart"]["attempts"] = plan.ONLY_REPLICA_ATTEMPTS

    def _set_engine(self) -> None:
        options = self._options
        template = self._template
        if options.engine and options.engine != template["engine"]:
            template |= {"engine": options.engine.value, "python": ""}
        is_simulated = template["engine"] == Engine.SIM
        neighbour = next((spec for spec in self._others if spec.engine == template["engine"]), None)
        if options.pool:
            self.notes += edit_flags(template, self._arguments, options.unset)
        else:
            self._replace_flags(neighbour)
        is_cpu = value_of(template["engineArgs"], "--device") == "cpu"
        self._set_interpreter(neighbour, is_cpu=is_cpu)
        if options.warm_up is not None:
            template["health"] |= {"warmup": options.warm_up, "warmupServed": not options.warm_up}
        if options.standby is not None:
            template["standby"] = options.standby
        placement = self._spec.setdefault("placement", {"useGpus": not (is_cpu or is_simulated)})
        hosts = placement["hostsPerGroup"] if options.pool else 1
        placement["hostsPerGroup"] = self._arguments.number("--nnodes", hosts, most=64)
        if options.gpus:
            placement |= {"useGpus": True, "gpus": list(options.gpus)}
        if options.selector:
            placement["nodeSelector"] = dict(options.selector)

    def _replace_flags(self, neighbour: GroupSpec | None) -> None:
        template = self._template
        has_gpus = any(status.gpus for status in self._snapshot.node_status.values())
        env = template["env"] | self._read_environment()
        device = value_of(self._arguments.rest, "--device")
        usual_env = neighbour.env if neighbour and not has_gpus else {}
        is_cpu = device == "cpu" or (not device and (usual_env | env).get("SGLANG_USE_CPU_ENGINE") == "1")
        if is_cpu:
            inherited = {name: value for name, value in usual_env.items() if name == "TORCHDYNAMO_DISABLE"}
            env = plan.CPU_ENV | inherited | env
        old_flags = split_flags(template.get("engineArgs", ()))
        for key in _FROM_FLAGS:
            template.pop(key, None)
        template |= plan.read_sizes(self._arguments, cpu=is_cpu, shares_memory=True) | {"env": env}
        if removed := sorted(old_flags.keys() - split_flags(template["engineArgs"]).keys()):
            address = f"pool/{self.document['metadata']['name']}"
            self.notes.append(f"this removes {', '.join(removed)}; infctl deploy {address} FLAGS keeps other flags")

    def _read_environment(self) -> dict[str, str]:
        """Paths of this machine mean nothing on others, and the daemons have their own settings for the hub."""
        variables = {name: value for name, value in os.environ.items() if not name.startswith("HF_")}
        if not self._is_local:
            variables = {name: value for name, value in variables.items() if "/" not in value}
        env, notes = plan.read_environment(variables, is_inherited=True)
        self.notes += notes
        if env:
            self.notes.append(f"the engine gets {', '.join(env)} from this shell")
        if os.environ.get("CUDA_VISIBLE_DEVICES") and not self._options.gpus:
            self.notes.append(f"CUDA_VISIBLE_DEVICES is ignored: {_GPUS}")
        return env

    def _set_interpreter(self, neighbour: GroupSpec | None, *, is_cpu: bool) -> None:
        options = self._options
        template = self._template
        hardware = "cpu" if is_cpu else ""
        can_look = self._is_local and template["engine"] == Engine.SGLANG
        if options.image:
            python_in_image = template["python"] if template.get("image") else ""
            template["python"] = options.python or python_in_image
            add_image(template, self.notes, options.image, options.mounts or template.get("mounts", ()))
        elif options.python:
            python = self._find_python(options.python, hardware) if can_look else options.python
            template |= {"python": python, "mounts": []}
            template.pop("image", None)
        elif (self._existing and not options.engine) or template["python"] or template.get("image"):
            return
        elif neighbour and neighbour.image:
            image = neighbour.image
            template |= {"image": image.name, "python": image.python, "mounts": image.mounts}
            self.notes.append(f"using the image {image.name}, as another pool does; --image changes that")
        elif neighbour and neighbour.python:
            template["python"] = neighbour.python
            self.notes.append(f"using {neighbour.python}, as another pool does; --python changes that")
        elif can_look and not (self._has_control_hosts and os.path.exists(SGLANG_PYTHON)):
            template["python"] = self._find_python("", hardware)
        elif template["engine"] == Engine.SGLANG and self._has_control_hosts:
            template["python"] = SGLANG_PYTHON
            self.notes.append(f"using {SGLANG_PYTHON}, from --install-sglang on each node; --python changes that")
        elif template["engine"] == Engine.SGLANG and not neighbour:
            raise UsageError("the cluster has no pool that shows where SGLang is", hint=_ENGINE_HINT)

    def _find_python(self, requested_python: str, hardware: str) -> str:
        try:
            return host.find_python(requested_python, hardware)
        except ConfigError as error:  # its hint is for `infctl serve`
            hint = _INSTALL_HINT if self._has_control_hosts else _ENGINE_HINT
            raise ConfigError(error.message, reason=error.reason, hint=hint) from None


def _make_pool(name: str) -> dict[str, Any]:
    """Return a pool with the settings of `infctl serve`."""
    template = {
        "engine": Engine.SGLANG.value,
        "python": "",
        "env": {},
        "restart": {"loadDeadlineSeconds": plan.LOAD_DEADLINE},
        "health": {"warmup": False, "warmupServed": True},
    }
    spec = {"replicas": 1, "minReady": 1, "launchWaitSeconds": plan.LOAD_DEADLINE, "template": template}
    return {"apiVersion": "infctl/v1", "kind": "Pool", "metadata": {"name": name}, "spec": spec}


def _read_pool(pool: PoolSpec) -> dict[str, Any]:
    if list(pool.roles) != ["unified"]:
        kind = "prefill and decode groups" if pool.roles else "hand-written groups"
        raise Conflict(f"pool/{pool.name} has {kind}", hint="change it with infctl apply, or choose another --name")
    return canonical(pool)
