"""Engine flags that a group may not set: those that infctl sets itself, and those that break recovery.

Documents are checked when they are read. The daemon checks again before each launch, because another version may have
written the spec. All other flags are passed through.
"""

import json
from collections.abc import Callable, Sequence
from typing import Any

_TLS = "use engineTls in node.yaml"

# Flags that infctl sets, with the alternative or the reason. A second value would silently win or lose.
RESERVED = {
    "--model-path": "use spec.modelPath",
    "--model": "use spec.modelPath",
    "--served-model-name": "the pool sets the model name",
    "--weight-version": "use spec.revision",
    "--context-length": "use spec.contextLength",
    "--enable-deterministic-inference": "use spec.deterministic, which is reported to clients",
    "--host": "engines listen on the address in node.yaml",
    "--port": "use spec.port",
    "--tp-size": "use spec.tensorParallel",
    "--tensor-parallel-size": "use spec.tensorParallel",
    "--pp-size": "use spec.pipelineParallel",
    "--pipeline-parallel-size": "use spec.pipelineParallel",
    "--dp-size": "use spec.dataParallel",
    "--data-parallel-size": "use spec.dataParallel",
    "--ep-size": "use spec.expertParallel",
    "--expert-parallel-size": "use spec.expertParallel",
    "--ep": "use spec.expertParallel",
    "--nnodes": "use spec.hosts",
    "--node-rank": "it follows from the order of spec.hosts",
    "--dist-init-addr": "each launch gets a new rendezvous address",
    "--nccl-init-addr": "each launch gets a new rendezvous address",
    "--nccl-port": "each launch picks it from the group's port range",
    "--base-gpu-id": "use spec.hosts[].gpus",
    "--gpu-id-step": "use spec.hosts[].gpus",
    "--disaggregation-mode": "use spec.role",
    "--disaggregation-bootstrap-port": "each launch picks it from the group's port range",
    "--max-running-requests": "use spec.maxRunning",
    "--max-running-requests-cap": "use spec.maxRunning",
    "--max-queued-requests": "use spec.maxQueued",
    "--config": "the daemon writes its own config file, which holds the keys",
    "--api-key": "each launch gets a new key, which is never passed as an argument",
    "--admin-api-key": "each launch gets a new key, which is never passed as an argument",
    "--ssl-keyfile": _TLS,
    "--ssl-certfile": _TLS,
    "--ssl-ca-certs": _TLS,
    "--ssl-keyfile-password": "use engineTls in node.yaml, with a key that has no password",
    "--enable-ssl-refresh": _TLS,
}

_ELASTIC = "the engine would continue with fewer ranks, but a dead rank must end the launch"
_GRPC = "gateways use the HTTP API, and this opens a second entry point"
_NO_TEXT = "it does not stream text token by token, so there is no committed prefix to resume from"

BREAKS_RECOVERY = {
    # frames and requests
    "--skip-tokenizer-init": "frames would carry no text and stop strings would not work",
    "--enable-watermark": "the watermark depends on request history that a replay does not have",
    "--encoder-only": _NO_TEXT,
    "--dllm-algorithm": _NO_TEXT,
    # state that dies with one worker
    "--enable-streaming-session": "its state lives in one worker and cannot be replayed",
    "--enable-session-radix-cache": "its state lives in one worker and cannot be replayed",
    # access to the engine
    "--smg-grpc-mode": _GRPC,
    "--grpc-mode": _GRPC,
    "--grpc-port": _GRPC,
    "--sidecar": _GRPC,
    "--sidecar-args": _GRPC,
    "--smg-http-sidecar-port": _GRPC,
    "--grpc-http-sidecar-port": _GRPC,
    "--enable-http2": "it uses another HTTP server, without the abort and shutdown behaviour that recovery needs",
    "--fastapi-root-path": "the daemon and gateways use fixed paths",
    # processes, start and restart
    "--use-ray": "ranks must be children of the launch so that their exits are detected",
    "--gated-launch-port": "nothing would open the gate; spec.standby keeps the next launch waiting at it",
    "--enable-dp-attention": "it changes what spec.dataParallel means; use --attn-dp-size",
    "--elastic-ep-backend": _ELASTIC,
    "--elastic-ep-join-mode": _ELASTIC,
    "--elastic-ep-join-rank-offset": _ELASTIC,
    "--elastic-ep-initial-size": _ELASTIC,
    "--elastic-ep-scale-timeout": _ELASTIC,
    "--enable-elastic-expert-backup": _ELASTIC,
    "--max-ep-size": _ELASTIC,
    "--enable-pd-role-switch": "the role of a group is spec.role, and gateways route by it",
    "--checkpoint-engine-wait-weights-before-ready": "infctl pushes no weights, and pushed weights have no revision",
    "--checkpoint-prepare-on-startup": "the engine would wait for a restore that never comes",
    "--delete-ckpt-after-loading": "the next launch would find no model",
    "--help": "the engine would print its help and exit",
}

_REALTIME = "gateways do not serve /v1/realtime"
# Flags that are accepted with a warning.
NO_EFFECT = {
    "--tool-server": "gateways serve /v1/responses, and run no tools; declare tools that the client runs",
    "--asr-max-buffer-seconds": _REALTIME,
    "--asr-max-concurrent-sessions": _REALTIME,
}

INCREMENTAL_OUTPUT = "--incremental-streaming-output"
PREFERRED_SAMPLING = "--preferred-sampling-params"
# Gateways apply these, and the engine never gets them: they would also change replays and the canary.
GATEWAY_ONLY = (INCREMENTAL_OUTPUT, PREFERRED_SAMPLING, "--enable-response-store")
AUTO_TRUNCATE = "--allow-auto-truncate"  # likewise, except that an embedding or rerank engine applies it itself
TOKENIZER_PATH = "--tokenizer-path"

_SHORT = {"-h": "--help"}
# The engine's flags that begin another flag that infctl reads. An exact match is never an abbreviation.
_COMPLETE = ("--quantization", "--hicache-storage-backend")


def flag_name(argument: str) -> str:
    """Normalise `--Some_flag=3` to `--Some-flag`; return "" for anything but a long flag."""
    return argument.split("=", 1)[0].replace("_", "-") if argument.startswith("--") else ""


def spells(argument: str, flag: str) -> bool:
    """Check whether the argument is `flag` in any spelling. The engine accepts every unambiguous prefix."""
    name = flag_name(argument)
    if name in _COMPLETE:
        return name == flag
    return len(name) > len("--") and flag.startswith(name)


def meanings(argument: str) -> list[str]:
    """Return the flags of `RESERVED` and `BREAKS_RECOVERY` that the argument may stand for; several if it is ambiguous.

    A flag wins over those that it is a prefix of, which older engines may not have.
    """
    matches = [flag for flag in (*RESERVED, *BREAKS_RECOVERY) if spells(_SHORT.get(argument, argument), flag)]
    return [flag for flag in matches if not any(other != flag and flag.startswith(other) for other in matches)]


def refusal(argument: str) -> str:
    """Return why the argument is rejected, or ""."""
    if flag_name(argument) == "--":
        return "-- would turn every flag after it into a value"
    for flag in meanings(argument):
        spelling = argument.split("=", 1)[0]
        full_name = "" if flag == flag_name(spelling) else f" ({flag})"
        why = f"is set by infctl: {RESERVED[flag]}" if flag in RESERVED else f"breaks recovery: {BREAKS_RECOVERY[flag]}"
        return f"{spelling}{full_name} {why}"
    return ""


def refused(arguments: Sequence[str]) -> list[tuple[int, str]]:
    """Return the index and reason of each rejected argument."""
    problems = [(index, why) for index, argument in enumerate(arguments) if (why := refusal(argument))]
    if not problems and preferred_sampling(arguments) is None:
        last = max(index for index, argument in enumerate(arguments) if spells(argument, PREFERRED_SAMPLING))
        problems.append((last, f'{PREFERRED_SAMPLING} needs sampling parameters as JSON, such as {{"top_k": 20}}'))
    return problems


def no_effect_warnings(arguments: Sequence[str]) -> list[str]:
    return [f"{flag} has no effect: {why}" for flag, why in NO_EFFECT.items() if value_of(arguments, flag) is not None]


def without(arguments: Sequence[str], flags: Sequence[str]) -> list[str]:
    """Return the arguments without these flags and their values."""
    remaining = []
    is_dropped = False
    for argument in arguments:
        if argument.startswith("--"):
            is_dropped = any(spells(argument, flag) for flag in flags)
        if not is_dropped:
            remaining.append(argument)
    return remaining


def split_flags(arguments: Sequence[str]) -> dict[str, list[str]]:
    """Return the words of each flag, by its name. As in the engine, its last occurrence wins."""
    flags: dict[str, list[str]] = {}
    name = ""
    for argument in arguments:
        if argument.startswith("--"):
            name = flag_name(argument)
            flags[name] = []
        flags.setdefault(name, []).append(argument)
    return flags


def values_in(words: Sequence[str] | None) -> list[str] | None:
    """Return the values among the words of one flag, or None for a flag that is absent."""
    return None if words is None else [*words[0].split("=", 1)[1:], *words[1:]]


def preferred_sampling(arguments: Sequence[str]) -> dict[str, Any] | None:
    """Return the value of `--preferred-sampling-params`, or None if gateways could not use it."""
    text = value_of(arguments, PREFERRED_SAMPLING)
    try:
        params = {} if text is None else json.loads(text)
        integers = [params.get("max_new_tokens") or 0, *(params.get("stop_token_ids") or ())]
    except AttributeError, TypeError, ValueError:
        return None
    return params if all(type(number) is int for number in integers) else None


def rewritten(arguments: Sequence[str], flag: str, change: Callable[[str], str]) -> list[str]:
    """Return the arguments with `change` applied to each value of `flag`."""
    changed = list(arguments)
    for index, argument in enumerate(arguments):
        name, equals, value = argument.partition("=")
        if spells(argument, flag):
            if equals:
                changed[index] = f"{name}={change(value)}"
            elif index + 1 < len(arguments):
                changed[index + 1] = change(arguments[index + 1])
    return changed


def values_of(arguments: Sequence[str], flag: str) -> list[str]:
    """Return all values of a flag; as in the engine, its last occurrence wins."""
    values: list[str] = []
    is_in_flag = False
    for argument in arguments:
        if argument.startswith("--"):
            if is_in_flag := spells(argument, flag):
                values = [argument.split("=", 1)[1]] if "=" in argument else []
        elif is_in_flag:
            values.append(argument)
    return values


def value_of(arguments: Sequence[str], flag: str) -> str | None:
    """Return a flag's value: "" if it has none, None if the flag is absent."""
    if not any(spells(argument, flag) for argument in arguments):
        return None
    return next(iter(values_of(arguments, flag)), "")


def attention_ranks(arguments: Sequence[str]) -> int:
    """Return the number of data-parallel attention ranks."""
    return max(count_of(arguments, "--attn-dp-size"), count_of(arguments, "--attention-data-parallel-size"))


def count_of(arguments: Sequence[str], flag: str) -> int:
    """Return the value of a flag whose default and minimum are 1. The engine reports one that is no number."""
    try:
        return max(1, int(value_of(arguments, flag) or ""))
    except ValueError:
        return 1
