"""Builds the command line, environment and key file of one launch, for the real engine and for the simulated one.

Kept true: keys are only in the 0600 file that `--config` names, never in arguments or environment (both are world
readable or inherited); flags that we set cannot be set a second time and flags that break recovery are refused with the
reason, before anything is started (`domain.engine_flags` is the table of both); an engine sees its group's GPUs only.
"""

from __future__ import annotations

import contextlib
import math
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path

import yaml

from infctl.config.host_address import LOOPBACK
from infctl.domain.engine_flags import flag_name, refused, rewritten
from infctl.domain.errors import ConfigError
from infctl.domain.model import Role
from infctl.domain.tool_formats import current_name
from infctl.store.records import GroupSpec
from infctl_daemon.engine.version import Version

MARK = "INFCTL_LAUNCH"  # in the environment of what a launch starts: its processes can be told from all others
# where in a group's range of 300 ports: SGLang itself derives base + 13 and base + 233 and the dozen after it
BOOTSTRAP_OFFSET = 140
RENDEZVOUS_OFFSET = 260
RENDEZVOUS_PORTS = 40
PORT_STEP = 300
# SGLang derives ports up to 13 above the address at which several hosts meet (0.5.23): they must be within, too
RENDEZVOUS_PORTS_OF_HOSTS = PORT_STEP - RENDEZVOUS_OFFSET - 13 - 1
RANDOM_SEED = 42

_TIMEOUT_MARGIN = 60  # seconds beyond the hang deadline: the daemon ends a hung launch first, and records why
_TORCH_TIMEOUT = 600  # the shortest of torch's defaults, which apply without --dist-timeout
_FATAL_TIMEOUTS = ("--watchdog-timeout", "--dist-timeout")
_MODULE = {"sglang": "sglang.launch_server", "sim": "infctl_daemon.engine.sim"}


@dataclass(frozen=True, slots=True)
class Command:
    """What is started: `env` holds only what comes on top of the inherited names."""

    argv: tuple[str, ...]
    env: Mapping[str, str]


def _timeout(spec: GroupSpec) -> int:
    """Return the seconds after which the engine's own timers may fire."""
    return math.ceil(spec.health.hang) + _TIMEOUT_MARGIN


def _defaults(spec: GroupSpec, version: Version) -> list[str]:
    """Return the flags that the specification may override."""
    wanted: list[tuple[str, ...]] = [
        ("--random-seed", str(RANDOM_SEED)),
        ("--stream-interval", "1"),
        ("--load-snapshot-publish-interval", "1"),  # a heartbeat at each decode batch, not at each fifteenth
        ("--watchdog-timeout", str(_timeout(spec))),
    ]
    if _timeout(spec) > _TORCH_TIMEOUT:
        wanted.append(("--dist-timeout", str(_timeout(spec))))
    given = {flag_name(a) for a in spec.engine_args}
    if version >= (1, 0, 1) and given.isdisjoint({"--allow-local-media-files", "--allowed-local-media-paths"}):
        wanted.append(("--no-allow-local-media-files",))
    if spec.engine == "sglang":
        # our own polls would be most of its log
        wanted.append(("--uvicorn-access-log-exclude-prefixes", "/v1/loads", "/ready", "/model_info"))
    if spec.context_length:
        wanted.append(("--context-length", str(spec.context_length)))
    return [word for words in wanted if words[0] not in given for word in words]


def _engine_args(spec: GroupSpec, warn: Callable[[str], None]) -> list[str]:
    """Return the group's own arguments with current parser names, and no timeout that precedes the hang deadline."""

    def raised(flag: str, value: str) -> str:
        with contextlib.suppress(ValueError):  # the engine reports a value that is no number
            if float(value) < spec.health.hang:
                warn(f"{flag} {value} is raised to {_timeout(spec)}: set spec.health.hangSeconds to end a hang sooner")
                return str(_timeout(spec))
        return value

    arguments = rewritten(spec.engine_args, "--tool-call-parser", current_name)
    for flag in _FATAL_TIMEOUTS:
        arguments = rewritten(arguments, flag, partial(raised, flag))
    return arguments


def _pair_timeouts(spec: GroupSpec) -> dict[str, str]:
    """Return how long one half of a prefill/decode pair waits for the other, which may be stalled and healthy."""
    if spec.role == Role.UNIFIED:
        return {}
    return {
        # a prefill worker holds no memory yet, so it may wait for as long as a request may take
        "SGLANG_DISAGGREGATION_BOOTSTRAP_TIMEOUT": str(max(600, _timeout(spec))),
        "SGLANG_DISAGGREGATION_WAITING_TIMEOUT": str(_timeout(spec)),
    }


def _parallel(spec: GroupSpec, rendezvous: int, host: int, leader: str) -> list[str]:
    """Sizes, where the ranks meet, and which part of them this host starts."""
    words = ["--tp-size", str(spec.tp)]
    for flag, size in (("--pp-size", spec.pp), ("--dp-size", spec.dp), ("--ep-size", spec.ep)):
        if size > 1:
            words += [flag, str(size)]
    hosts = len(spec.placement)
    if hosts > 1:
        words += ["--nnodes", str(hosts), "--node-rank", str(host), "--dist-init-addr", f"{leader}:{rendezvous}"]
    elif spec.ranks > 1 and spec.dp == 1:
        # replicas need a port each: SGLang binds one after the other, and a given port twice (0.5.23)
        words += ["--nccl-port", str(rendezvous)]
    return words


def _caps(spec: GroupSpec, rendezvous: int) -> list[str]:
    """The caps of the group: each replica has its own, so each gets its share (SGLang 0.5.23)."""
    words = ["--max-running-requests", str(max(1, spec.max_running // spec.dp))]
    if spec.role == Role.UNIFIED:
        # each request stands in the queue for a moment: with 0 it would refuse them all (SGLang 0.5.23)
        for_gateways = max(1, spec.max_queued // spec.dp)
        return [*words, "--max-queued-requests", str(for_gateways + 1)]  # and the canary, which no gateway counts
    # the cap on the queue is ignored in these modes (SGLang 0.5.23), so it is not pretended
    words += ["--disaggregation-mode", spec.role]
    if spec.role == Role.PREFILL:
        words += ["--disaggregation-bootstrap-port", str(bootstrap_port(rendezvous))]
    return words


def visible_gpus(spec: GroupSpec, host: int = 0) -> dict[str, str]:
    """What lets an engine see its own GPUs only, the first rank's first; empty where none are named."""
    gpus = spec.placement[host].gpus
    if not gpus:
        return {}
    # without the order CUDA counts the fastest GPU as 0, and nvidia-smi the first on the bus
    return {"CUDA_DEVICE_ORDER": "PCI_BUS_ID", "CUDA_VISIBLE_DEVICES": ",".join(gpus)}


def uses_gpus(spec: GroupSpec, host: int = 0) -> bool:
    """Whether the engine uses GPUs of that host: those that are named, or, of the real one, those that it sees."""
    if spec.placement[host].gpus:
        return True
    words = spec.engine_args
    cpu = "--device=cpu" in words or ("--device", "cpu") in pairwise(words)
    return spec.engine != "sim" and not cpu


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
    version: Version = (),
    warn: Callable[[str], None] = lambda message: None,
) -> Command:
    """The command of one launch on the `host`-th of its hosts, which is at `address`; `leader` is the address of the
    first where there are several; `tls` are the flags for it; `version` is SGLang's. Calls `warn` for an argument
    that it overrides. Raises ConfigError for arguments that are refused or an engine that is unknown.
    """
    problems = [why for _, why in refused(spec.engine_args)]
    if spec.engine not in _MODULE:
        problems.append(f"engine {spec.engine!r} is not one of {', '.join(sorted(_MODULE))}")
    if ":" in served_model:
        problems.append(f"model name {served_model!r}: the engine reads ':' as base:adapter")
    if len(spec.placement) > 1 and not leader:
        problems.append("several hosts need the address of the first")
    if problems:
        raise ConfigError("; ".join(problems))
    python = spec.python or sys.executable
    argv = [python, "-m", _MODULE[spec.engine]]
    argv += ["--model-path", spec.model_path, "--served-model-name", served_model, "--weight-version", revision]
    argv += ["--host", address, "--port", str(port), *tls]
    argv += _parallel(spec, rendezvous, host, leader)
    argv += _caps(spec, rendezvous)
    if spec.deterministic:
        argv.append("--enable-deterministic-inference")
    argv += _defaults(spec, version)
    argv += ["--config", str(config)]
    argv += _engine_args(spec, warn)
    path = spec.env.get("PATH") or os.environ.get("PATH") or os.defpath
    env = {
        **_pair_timeouts(spec),
        **spec.env,
        # SGLang compiles kernels with a bare `ninja`, which pip installs beside the interpreter
        "PATH": f"{Path(python).absolute().parent}{os.pathsep}{path}",
        **visible_gpus(spec, host),
        # with either at its default a dying engine holds its sockets open for 5 to 100 s
        "SGLANG_PYSPY_DUMP_BEFORE_CRASH": "0",
        "SGLANG_CUDA_COREDUMP_BEFORE_CRASH": "0",
        "PYTHONUNBUFFERED": "1",
        MARK: launch,
    }
    return Command(tuple(argv), env)


def key_file(api_key: str) -> bytes:
    """The content of the `--config` file. One key for both: with another admin key an abort would need that one."""
    return yaml.safe_dump({"api-key": api_key, "admin-api-key": api_key}).encode()


def bootstrap_port(rendezvous: int) -> int:
    """Where decode workers find a prefill worker. As new as the rendezvous, so that one that still knows the last
    launch does not reach this one."""
    return rendezvous - RENDEZVOUS_OFFSET + BOOTSTRAP_OFFSET


def rendezvous_port(base: int, count: int, hosts: int = 1) -> int:
    """Another port at each launch, so that the last one's sockets in TIME_WAIT are nobody's problem, and no process
    of an earlier launch can join this one (R2)."""
    return base + RENDEZVOUS_OFFSET + count % (RENDEZVOUS_PORTS if hosts == 1 else RENDEZVOUS_PORTS_OF_HOSTS)
