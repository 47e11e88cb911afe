"""Builds the command line, environment and key file of a launch, for SGLang or the simulator.

Invariants: keys appear only in the 0600 file that `--config` names, because arguments are world-readable and the
environment is inherited; flags that infctl sets, or that break recovery, are rejected before anything starts; an engine
sees only its group's GPUs.
"""

import contextlib
import math
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import yaml

from infctl.config.host_address import LOOPBACK, in_url
from infctl.domain.engine.embedding import will_embed_or_rerank
from infctl.domain.engine.flags import (
    AUTO_TRUNCATE,
    GATEWAY_ONLY,
    count_of,
    no_effect_warnings,
    refused,
    rewritten,
    spells,
    value_of,
    without,
)
from infctl.domain.errors import ConfigError
from infctl.domain.model import Role
from infctl.domain.parsing.tool_formats import current_name
from infctl.store.records.cluster import GroupSpec

MARK = "INFCTL_LAUNCH"  # environment variable that identifies a launch's processes
# offsets in a group's range of 300 ports; SGLang itself uses base + 13, and base + 233 and the dozen after it
GATE_OFFSETS = range(120, 140)
BOOTSTRAP_OFFSET = 140
RENDEZVOUS_OFFSET = 260
RENDEZVOUS_PORTS = 40
PORT_STEP = 300
# SGLang uses up to 13 ports above a multi-host rendezvous port (0.5.23); they must stay in the range
RENDEZVOUS_PORTS_OF_HOSTS = PORT_STEP - RENDEZVOUS_OFFSET - 13 - 1
RANDOM_SEED = 42

_TIMEOUT_MARGIN = 60  # seconds beyond the hang deadline: the daemon ends a hung launch first, and records why
_TORCH_TIMEOUT = 600  # the shortest of torch's defaults, which apply without --dist-timeout
_FATAL_TIMEOUTS = ("--watchdog-timeout", "--dist-timeout")
_MODULE = {"sglang": "sglang.launch_server", "sim": "infctl_daemon.engine.sim"}


@dataclass(frozen=True, slots=True)
class EngineCommand:
    """`env` holds only the variables added to the inherited ones."""

    argv: tuple[str, ...]
    env: Mapping[str, str]


def _engine_timeout(spec: GroupSpec) -> int:
    """Return the seconds after which the engine's own timers may fire."""
    return math.ceil(spec.health.hang) + _TIMEOUT_MARGIN


def _default_flags(spec: GroupSpec, features: Sequence[str]) -> list[str]:
    """Return the flags that the specification may override."""
    defaults: list[tuple[str, ...]] = [
        ("--stream-interval", "1"),
        ("--load-snapshot-publish-interval", "1"),  # a heartbeat at each decode batch, not at each fifteenth
        ("--watchdog-timeout", str(_engine_timeout(spec))),
    ]
    # Other engines choose their own seed: with a shared one, replicas give unseeded requests the same samples.
    # The simulator's seed stands for its weights.
    if spec.deterministic or spec.engine == "sim":
        defaults.append(("--random-seed", str(RANDOM_SEED)))
    if _engine_timeout(spec) > _TORCH_TIMEOUT:
        defaults.append(("--dist-timeout", str(_engine_timeout(spec))))

    def is_set(flag: str) -> bool:
        return value_of(spec.engine_args, flag) is not None

    allows_local_media = is_set("--allow-local-media-files") or is_set("--allowed-local-media-paths")
    if "local_media_flag" in features and not allows_local_media:
        defaults.append(("--no-allow-local-media-files",))
    if spec.engine == "sglang":
        # our own polls would be most of its log
        defaults.append(("--uvicorn-access-log-exclude-prefixes", "/v1/loads", "/ready", "/model_info"))
    if spec.context_length:
        defaults.append(("--context-length", str(spec.context_length)))
    return [argument for default in defaults if not is_set(default[0]) for argument in default]


def _engine_args(spec: GroupSpec, warn: Callable[[str], None]) -> list[str]:
    """Return the group's own arguments with current parser names, and no timeout that precedes the hang deadline."""

    def raise_timeout(flag: str, value: str) -> str:
        with contextlib.suppress(ValueError):  # the engine reports a value that is no number
            if float(value) < spec.health.hang:
                timeout = _engine_timeout(spec)
                warn(f"{flag} {value} is raised to {timeout}: set spec.health.hangSeconds to end a hang sooner")
                return str(timeout)
        return value

    for warning in no_effect_warnings(spec.engine_args):
        warn(warning)
    arguments = without(spec.engine_args, GATEWAY_ONLY)
    arguments = rewritten(arguments, "--tool-call-parser", current_name)
    for flag in _FATAL_TIMEOUTS:
        arguments = rewritten(arguments, flag, partial(raise_timeout, flag))
    return arguments


def _pair_timeouts(spec: GroupSpec) -> dict[str, str]:
    """Return how long one half of a prefill/decode pair waits for the other, which may be stalled and healthy."""
    if spec.role == Role.UNIFIED:
        return {}
    return {
        # a prefill worker holds no memory yet, so it may wait for as long as a request may take
        "SGLANG_DISAGGREGATION_BOOTSTRAP_TIMEOUT": str(max(600, _engine_timeout(spec))),
        "SGLANG_DISAGGREGATION_WAITING_TIMEOUT": str(_engine_timeout(spec)),
        # after one failed transfer, Mooncake refuses that decode worker until its next probe: 30 s by default
        "SGLANG_FAILED_SESSION_PROBE_INTERVAL_S": "2",
    }


def _tokenizer_timeout(spec: GroupSpec) -> dict[str, str]:
    """Return when SGLang kills a silent tokenizer worker. Its own 10 s also hit healthy ones on a busy host."""
    if count_of(spec.engine_args, "--tokenizer-worker-num") == 1:
        return {}
    return {"SGLANG_UVICORN_WORKER_HEALTHCHECK_TIMEOUT": str(_engine_timeout(spec))}


def _loopback_interfaces(spec: GroupSpec) -> dict[str, str]:
    """Keep the sockets of ranks off the network, if they have no peer on another host. The plugin follows gloo's."""
    loads_from_peer = value_of(spec.engine_args, "--load-format") == "remote_instance"
    if len(spec.placement) > 1 or loads_from_peer:
        return {}
    return {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo"}


def _parallel_flags(spec: GroupSpec, rendezvous: int, host: int, leader: str) -> list[str]:
    """Return the flags for parallel sizes, the rendezvous and this host's node rank."""
    flags = ["--tp-size", str(spec.tp)]
    for flag, size in (("--pp-size", spec.pp), ("--dp-size", spec.dp), ("--ep-size", spec.ep)):
        if size > 1:
            flags += [flag, str(size)]
    hosts = len(spec.placement)
    if hosts > 1:
        flags += ["--nnodes", str(hosts), "--node-rank", str(host)]
        flags += ["--dist-init-addr", f"{in_url(leader)}:{rendezvous}"]
    elif spec.ranks > 1 and spec.dp == 1:
        # not with DP: SGLang would bind the given port once for each replica (0.5.23)
        flags += ["--nccl-port", str(rendezvous)]
    return flags


def _limit_flags(spec: GroupSpec, rendezvous: int, *, is_embedding: bool) -> list[str]:
    """Return the request limits. They apply per replica, so each gets its share (SGLang 0.5.23)."""
    flags = []
    if spec.max_running:  # it has no default, because it also sizes SGLang's CUDA graphs and some memory pools
        flags += ["--max-running-requests", str(max(1, spec.max_running // spec.dp))]
    if spec.role == Role.UNIFIED:
        if is_embedding:
            return flags  # each input of a request takes a place in the queue, so a limit would refuse large ones
        # every request passes through the queue, so 0 would reject them all (SGLang 0.5.23)
        for_gateways = max(1, spec.max_queued // spec.dp)
        return [*flags, "--max-queued-requests", str(for_gateways + 1)]  # plus the canary, which no gateway counts
    # the queue limit is ignored in these modes (SGLang 0.5.23), so it is not passed
    flags += ["--disaggregation-mode", spec.role]
    if spec.role == Role.PREFILL:
        flags += ["--disaggregation-bootstrap-port", str(bootstrap_port(rendezvous))]
    return flags


def visible_gpus(gpus: Sequence[str]) -> dict[str, str]:
    """Return the variables that restrict an engine to its named GPUs, in rank order."""
    if not gpus:
        return {}
    # by default CUDA numbers GPUs by speed, but nvidia-smi by bus order
    return {"CUDA_DEVICE_ORDER": "PCI_BUS_ID", "CUDA_VISIBLE_DEVICES": ",".join(gpus)}


def uses_gpus(spec: GroupSpec, host: int = 0) -> bool:
    """Check whether the engine uses CUDA devices on that host: named ones, or the first visible ones for SGLang."""
    device = (value_of(spec.engine_args, "--device") or "cuda").partition(":")[0]
    if spec.placement[host].gpus:
        return device in ("cuda", "cpu")
    return spec.engine != "sim" and device == "cuda"


def python_of(spec: GroupSpec) -> str:
    """Return the group's interpreter, on the host or in its image."""
    if spec.image:
        return spec.image.python or "python3"
    return spec.python or sys.executable


def group_env(spec: GroupSpec) -> dict[str, str]:
    """Return the group's own variables, for its engine and its GPU checks."""
    if spec.image:
        return dict(spec.env)
    path = spec.env.get("PATH") or os.environ.get("PATH") or os.defpath
    # SGLang compiles kernels with a bare `ninja`, which pip installs beside the interpreter
    return {**spec.env, "PATH": f"{Path(spec.python or sys.executable).absolute().parent}{os.pathsep}{path}"}


def build(
    spec: GroupSpec,
    *,
    served_model: str,
    revision: str,
    launch: str,
    port: int,
    rendezvous: int,
    config: Path,
    address: str = LOOPBACK,
    host: int = 0,
    leader: str = "",
    tls: Sequence[str] = (),
    gpus: Sequence[str] = (),
    features: Sequence[str] = (),
    is_embedding: bool = False,
    warn: Callable[[str], None] = lambda message: None,
) -> EngineCommand:
    """Build the command for the launch's `host`-th host, which listens on `address`.

    `leader` is the first host's address, `tls` the TLS flags, and `gpus` other names for the spec's GPUs. Calls `warn`
    for an overridden argument. Raises ConfigError for rejected arguments or an unknown engine.
    """
    problems = [problem for _, problem in refused(spec.engine_args)]
    if spec.engine not in _MODULE:
        problems.append(f"engine {spec.engine!r} is not one of {', '.join(sorted(_MODULE))}")
    if ":" in served_model:
        problems.append(f"model name {served_model!r}: the engine reads ':' as base:adapter")
    if len(spec.placement) > 1 and not leader:
        problems.append("a multi-host launch needs the first host's address")
    if problems:
        raise ConfigError("; ".join(problems))
    argv = [python_of(spec), "-m", _MODULE[spec.engine]]
    argv += ["--model-path", spec.model_path, "--served-model-name", served_model, "--weight-version", revision]
    argv += ["--host", address, "--port", str(port), *tls]
    argv += _parallel_flags(spec, rendezvous, host, leader)
    is_embedding = is_embedding or will_embed_or_rerank(spec.model_path, spec.engine_args)
    argv += _limit_flags(spec, rendezvous, is_embedding=is_embedding)
    if spec.deterministic:
        argv.append("--enable-deterministic-inference")
    argv += _default_flags(spec, features)
    argv += ["--config", str(config)]
    argv += [argument for argument in _engine_args(spec, warn) if is_embedding or not spells(argument, AUTO_TRUNCATE)]
    env = {
        **_loopback_interfaces(spec),
        **_pair_timeouts(spec),
        **_tokenizer_timeout(spec),
        **group_env(spec),
        **visible_gpus(gpus or spec.placement[host].gpus),
        # with either at its default a dying engine holds its sockets open for 5 to 100 s
        "SGLANG_PYSPY_DUMP_BEFORE_CRASH": "0",
        "SGLANG_CUDA_COREDUMP_BEFORE_CRASH": "0",
        "PYTHONUNBUFFERED": "1",
        MARK: launch,
    }
    return EngineCommand(tuple(argv), env)


def key_file(api_key: str, admin_key: str) -> bytes:
    """Return the content of the `--config` file."""
    return yaml.safe_dump({"api-key": api_key, "admin-api-key": admin_key}).encode()


def bootstrap_port(rendezvous: int) -> int:
    """Return a prefill worker's bootstrap port. It changes with each launch, so stale peers cannot connect."""
    return rendezvous - RENDEZVOUS_OFFSET + BOOTSTRAP_OFFSET


def rendezvous_port(base: int, count: int, hosts: int = 1) -> int:
    """Return a different port for each launch, to avoid TIME_WAIT and keep earlier launches from joining (R2)."""
    return base + RENDEZVOUS_OFFSET + count % (RENDEZVOUS_PORTS if hosts == 1 else RENDEZVOUS_PORTS_OF_HOSTS)
