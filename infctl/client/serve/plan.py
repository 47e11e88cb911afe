"""Turns SGLang's arguments into a pool with a template, and the gateway's settings."""

import math
import os
import re
import shutil
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from infctl.adapters.hub_cache import find_config
from infctl.client.local import host
from infctl.client.local.interpreter import cached_environment
from infctl.client.local.plan import Engine, Layout
from infctl.client.serve.api_keys import KEY_FLAGS
from infctl.client.serve.arguments import SglangArguments
from infctl.client.serve.instance import DEFAULT_PORT
from infctl.client.serve.placement import Placement, place
from infctl.config.daemons.gateway import GatewayConfig
from infctl.config.daemons.load import load_config
from infctl.config.host_address import LOOPBACK, only_this_host
from infctl.domain.engine import cores
from infctl.domain.engine import env as engine_env
from infctl.domain.engine.flags import attention_ranks, value_of
from infctl.domain.engine.hub import repo_of
from infctl.domain.engine.settings import ASSUMED_MAX_RUNNING
from infctl.domain.errors import ConfigError, UsageError
from infctl.domain.gpu.sample import NodeSample
from infctl.domain.model import KV_MEMORY_PATH
from infctl.domain.routing.queues.admission import AdmissionLimits

MAX_QUEUED = AdmissionLimits().streams  # SGLang's queue has no bound, so only those of the gateway apply
ONLY_REPLICA_ATTEMPTS = 10  # several poison requests may come before one is refused
LOAD_DEADLINE = 3600  # plain SGLang has none, and a load may advance in ways that nobody can see
CPU_ENV = {"SGLANG_USE_CPU_ENGINE": "1", cores.BIND: cores.AUTO}
_CPU_TOKENS = "32768"
# Variables that belong in the spec, because an image or another host does not inherit our environment.
_FOR_ENGINE = re.compile(
    r"(SGL(ANG)?|(PY)?TORCH[A-Z]*|CU(DA|BLAS|DNN)|[NR]CCL|GLOO|TRITON|FLASHINFER|DG|NVSHMEM|UCX|NIXL|MC|MOONCAKE|LMCACHE"
    r"|OMP|MKL|KMP|HIP|ROCR|HSA|HF|TRANSFORMERS|TOKENIZERS)_.*|PYTHONPATH|LD_PRELOAD"
    r"|(FI|OFI|EFA|IBV|RDMAV|MLX5|TILELANG|TVM|NVCC)_.*|CC|CXX|(C|CXX|CPP|LD)FLAGS|CPATH|C(PLUS)?_INCLUDE_PATH"
    r"|LIBRARY_PATH|MAX_JOBS|(ROCM|AITER|CUTE_DSL|TRTLLM|ASCEND|HCCL|ZE|TIKTOKEN|SSL_CERT|DEEPEP)_.*"
)
_HUB_URL = re.compile(r"(?:(?:https?://)?(?:www\.)?(?:huggingface|hf)\.co/|hf://)([\w.-]+/[\w.-]+)")
_OLLAMA_NAME = re.compile(r"[\w.-]+(/[\w.-]+)?:[\w.-]+")
_GATEWAY_LIMITS = (
    "maxChoices",
    "maxTopLogprobs",
    "maxBodyBytes",
    "connections",
    "images",
    "admission",
    "acceptAnyModel",
)
_READ_BY_INFCTL = ("CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER", "HF_TOKEN")


@dataclass(frozen=True, slots=True)
class ServePlan:
    """`model` is the name that clients ask for. `keys` maps a principal to its API key. `tls`: certificate and key."""

    model: str
    document: dict[str, Any]
    host: str
    keys: dict[str, str] = field(repr=False)
    tls: tuple[str, str] | None
    directory: Path
    hub_cache: str
    warm_up: bool
    notes: list[str]
    needs_key: bool
    gateway_limits: dict[str, Any] = field(default_factory=dict)
    gpu_settings: dict[str, Any] = field(default_factory=dict)  # as in node.yaml
    runtime: str = "auto"


def port_of(arguments: SglangArguments) -> int:
    return arguments.number("--port", DEFAULT_PORT, 0, 65535)


def make_plan(
    arguments: SglangArguments,
    engine: Engine,
    python: str,
    replicas: int,
    layout: Layout,
    *,
    warm_up: bool,
    standby: bool,
    dry_run: bool,
    has_image: bool = False,
) -> ServePlan:
    """Look at this machine and plan `replicas` groups. Raises UsageError or ConfigError.

    A dry run may be meant for another machine, so what this one lacks is only noted.
    """
    listen = arguments.taken.get("--host", LOOPBACK).strip("[]") or "0.0.0.0"
    model, path = read_model(arguments, engine, str(layout.sim_model), may_be_elsewhere=dry_run)
    keys = _keys(arguments)
    tls = _tls(arguments)
    env, skipped = read_environment(os.environ, is_inherited=not (dry_run or has_image))
    notes = [*arguments.notes, *skipped]
    device = value_of(arguments.rest, "--device") or ("cpu" if env.get("SGLANG_USE_CPU_ENGINE") == "1" else "")
    ranks = _count_ranks(arguments)
    may_use_cuda = engine is Engine.SGLANG and device in ("", "cuda")
    sample = host.sample_gpus() if may_use_cuda else NodeSample(at=0.0)
    hardware = host.detect_hardware(sample) if may_use_cuda else device
    try:
        if not has_image:
            python = host.find_python(python, hardware) if engine is Engine.SGLANG else sys.executable
    except ConfigError as error:
        if not dry_run:
            if hardware == "cuda":  # too few GPUs would make an installation useless
                place(arguments, sample, hardware, replicas, ranks, standby=standby)
                if isinstance(error, host.SglangMissing):
                    host.check_driver(sample)
            raise
        notes.append(f"{error.message}; check spec.python")
        python = os.path.abspath(python or sys.executable)
    if hardware == "cpu" and not dry_run and Path(python).is_relative_to(cached_environment(for_cpu=True)):
        device = device or "cpu"
        notes.append("this is infctl's build of SGLang for CPUs: it is slow, and meant for trials")
        if not shutil.which("g++"):  # the sampler would crash when it compiles
            env.setdefault("TORCHDYNAMO_DISABLE", "1")
    spec = read_sizes(arguments, cpu=device == "cpu", shares_memory=replicas > 1 or standby)
    placement = Placement({"useGpus": False})
    try:
        if engine is Engine.SGLANG and device != "cpu":
            placement = place(arguments, sample, hardware, replicas, ranks, standby=standby)
    except ConfigError as error:
        if not dry_run:
            raise
        notes.append(f"{error.message}; check spec.placement")
        placement = Placement({})
    notes += placement.notes
    cpu = CPU_ENV if device == "cpu" else {}
    template = {"engine": engine.value, "python": python, "modelPath": path, **spec, "env": cpu | env}
    health = {"warmup": warm_up, "warmupServed": not warm_up}
    restart = {"loadDeadlineSeconds": LOAD_DEADLINE}
    if replicas == 1:
        restart["attempts"] = ONLY_REPLICA_ATTEMPTS
    template |= {"restart": restart, "health": health}
    if standby:
        template["standby"] = True
    pool = {"model": model, "replicas": replicas, "template": template, "placement": placement.spec}
    pool["launchWaitSeconds"] = LOAD_DEADLINE
    document = {"apiVersion": "infctl/v1", "kind": "Pool", "metadata": {"name": _pool_name(model)}, "spec": pool}
    if replicas == 1 and not standby:
        notes.append(
            "with one replica, requests pause after a crash until the engine is back; --replicas 2 avoids that"
        )
    needs_key = "client" in keys or layout.key_required.exists()
    if needs_key and "client" not in keys:
        notes.append("clients need a key, because one was made for this port; infctl auth key ls lists the valid ones")
    if not needs_key and not only_this_host(listen):
        notes.append(f"anyone who can reach {listen} can use the model; set --api-key")
    cache = value_of(arguments.rest, "--download-dir")
    cache = os.path.abspath(cache) if cache else ""
    return ServePlan(
        model,
        document,
        listen,
        keys,
        tls,
        Path.cwd(),
        cache,
        warm_up,
        notes,
        needs_key,
        gpu_settings=placement.gpu_settings,
    )


def add_kv_store(document: dict[str, Any], folder: str, *, dry_run: bool) -> None:
    """Give the pool a KV store, and create its folder unless this is a dry run. Raises UsageError."""
    hint = "name a folder that you can write to; its parent must exist"
    if not folder or folder.startswith("--"):
        raise UsageError("--kv-store needs a folder", hint=hint)
    path = os.path.abspath(os.path.expanduser(folder))
    if not dry_run:
        try:
            Path(path).mkdir(exist_ok=True)
        except OSError as error:
            raise UsageError(f"--kv-store: cannot create the folder {path}: {error.strerror}", hint=hint) from None
        if not os.access(path, os.W_OK | os.X_OK):
            raise UsageError(f"--kv-store: {path} is not writable", hint=hint)
    document["spec"]["kvStore"] = {"path": path}


def add_kv_memory(document: dict[str, Any]) -> None:
    document["spec"]["kvStore"] = {"path": KV_MEMORY_PATH, "sizeMib": 0}


def add_gateway_limits(plan: ServePlan, path: str) -> None:
    """Read limits from a file like gateway.yaml; `serve` makes all other settings. Raises ConfigError or UsageError."""
    settings = load_config(GatewayConfig, path).model_dump(mode="json", by_alias=True, exclude_unset=True)
    if others := sorted(settings.keys() - {*_GATEWAY_LIMITS, "apiVersion", "kind"}):
        raise UsageError(f"--gateway-limits cannot set {', '.join(others)}", hint=f"use {', '.join(_GATEWAY_LIMITS)}")
    plan.gateway_limits.update(settings)


def read_model(
    arguments: SglangArguments, engine: Engine, sim_model: str, *, may_be_elsewhere: bool
) -> tuple[str, str]:
    """Return the served name and the group's `modelPath`. Raises UsageError."""
    flag_model = arguments.text("--model-path")
    folder = os.path.expanduser(flag_model)
    name = arguments.text("--served-model-name") or flag_model
    if (url := _HUB_URL.match(flag_model)) and not os.path.exists(folder):
        raise UsageError("the model is given as a web address", hint=f"use its ID: infctl serve {url[1]}")
    if _OLLAMA_NAME.fullmatch(flag_model) and not os.path.exists(folder) and engine is Engine.SGLANG:
        hint = "SGLang needs a folder or a Hugging Face ID, such as Qwen/Qwen3-8B"
        raise UsageError(f"{flag_model!r} looks like the name of an Ollama model", hint=hint)
    if ("://" in flag_model and not repo_of(flag_model)) or (
        flag_model.endswith(".gguf") and not os.path.isdir(folder)
    ):
        raise UsageError(
            "GGUF files and object-store paths are not supported: infctl reads config.json and the tokenizer itself",
            hint="name a folder or the ID of a Hugging Face model",
        )
    if ":" in name:
        raise UsageError(
            f"the model name {name!r} contains ':', which selects an adapter", hint="set --served-model-name"
        )
    if os.path.isfile(find_config(Path(folder))) and flag_model:
        return name, os.path.abspath(folder)
    if os.path.exists(folder):
        raise UsageError(
            f"{flag_model} is not a folder with a config.json or params.json",
            hint="name the folder of a Hugging Face model",
        )
    if repo := repo_of(flag_model):
        return arguments.text("--served-model-name") or repo.id, flag_model
    if may_be_elsewhere and os.path.isabs(folder):
        return name, folder
    if engine is Engine.SIM and sim_model and "/" not in flag_model:
        return name or "demo", sim_model
    raise UsageError(
        f"{flag_model!r} is neither a folder nor a Hugging Face ID" if flag_model else "no model is given",
        hint="put a folder or an ID of the form owner/name before the flags",
    )


def _count_ranks(arguments: SglangArguments) -> int:
    sizes = read_sizes(arguments, cpu=False, shares_memory=False)
    return int(sizes["tensorParallel"] * sizes["pipelineParallel"] * sizes["dataParallel"])


def read_sizes(arguments: SglangArguments, *, cpu: bool, shares_memory: bool) -> dict[str, Any]:
    """Return the keys of a group that come from SGLang's flags. Raises UsageError."""
    number = arguments.number
    rest = list(arguments.rest)
    dp = number("--dp-size", 1)
    attention = attention_ranks(rest)
    if "--enable-dp-attention" in arguments.taken and dp > 1 and attention == 1:
        rest = [*rest, "--attn-dp-size", str(dp)]
        dp = 1
    if cpu:
        defaults = {"--device": ["cpu"], "--sleep-on-idle": []}  # an idle engine would spin on its cores
        if shares_memory:  # one engine would claim most of the free memory
            defaults["--max-total-tokens"] = [_CPU_TOKENS]
        rest += [word for flag, value in defaults.items() if value_of(rest, flag) is None for word in (flag, *value)]
    # As the limit, a high cap would enlarge the memory plan. 48 is SGLang's own default with speculative decoding.
    is_speculative = value_of(rest, "--speculative-algorithm") is not None
    highest = 48 if is_speculative else ASSUMED_MAX_RUNNING * attention_ranks(rest)
    cap = min(number("--max-running-requests-cap", 0), highest)
    optional = {
        # SGLang's limits are for each data-parallel replica, a group's for all of them
        "maxRunning": number("--max-running-requests", cap) * dp,
        "expertParallel": number("--ep-size", 0),
        "contextLength": number("--context-length", 0),
        "deterministic": "--enable-deterministic-inference" in arguments.taken,
        # a label; hexadecimal digits alone would be taken for a digest of the weights
        "revision": re.sub(r"^[0-9a-fA-F]{8,64}$", r"v\g<0>", arguments.text("--weight-version")),
    }
    return {
        "tensorParallel": number("--tp-size", 1, most=1024),
        "pipelineParallel": number("--pp-size", 1, most=1024),
        "dataParallel": dp,
        "maxQueued": number("--max-queued-requests", math.ceil(MAX_QUEUED / dp), least=0) * dp,
        **{key: value for key, value in optional.items() if value},
        "engineArgs": rest,
    }


def read_environment(variables: Mapping[str, str], *, is_inherited: bool) -> tuple[dict[str, str], list[str]]:
    """Return the variables for the spec, and notes on those that will not reach the engine."""
    env = {}
    notes = []
    for name, value in sorted(variables.items()):
        if value and name.lower() in (*engine_env.PROXIES, "hf_token") and not is_inherited:
            notes.append(f"{name} is not passed to the engine: download a draft model or an adapter first")
        if not _FOR_ENGINE.fullmatch(name) or name in _READ_BY_INFCTL:
            continue
        reserved = engine_env.why_reserved(name)
        reason = reserved or engine_env.refusal(name)
        if re.search(r"://[^/]*@", value):
            reason = reason or "it contains a password"
        if not reason:
            env[name] = value
        elif reserved or not is_inherited:
            notes.append(f"{name} is not passed to the engine: {reason}")
    return env, notes


def _keys(arguments: SglangArguments) -> dict[str, str]:
    return {principal: key for principal, flag in KEY_FLAGS.items() if (key := arguments.text(flag))}


def _tls(arguments: SglangArguments) -> tuple[str, str] | None:
    """Raises UsageError unless both files or neither are given."""
    cert = arguments.text("--ssl-certfile")
    key = arguments.text("--ssl-keyfile")
    if bool(cert) != bool(key):
        raise UsageError("--ssl-certfile and --ssl-keyfile must be given together")
    return (os.path.abspath(cert), os.path.abspath(key)) if cert else None


def _pool_name(model: str) -> str:
    """Return a short name to type: `qwen3` for `Qwen/Qwen3-8B`."""
    word = re.search(r"[a-z0-9]{1,24}", model.rstrip("/").rpartition("/")[2].lower())
    return word[0] if word else "model"
