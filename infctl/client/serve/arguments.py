"""Splits an SGLang command line into what infctl takes over and what the engine still gets.

Invariant: no error and no note repeats a flag's value if that may be a key.
"""

import json
import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from infctl.client.serve.own_flags import refuse_own_flag
from infctl.config.validation.yaml_source import fail, parse, read_file
from infctl.domain.engine.flags import (
    TOKENIZER_PATH,
    flag_name,
    meanings,
    no_effect_warnings,
    refused,
    rewritten,
    value_of,
    without,
)
from infctl.domain.engine.hub import repo_of
from infctl.domain.errors import ConfigError, UsageError

_ALIASES = {
    "--model": "--model-path",
    "--tensor-parallel-size": "--tp-size",
    "--pipeline-parallel-size": "--pp-size",
    "--data-parallel-size": "--dp-size",
    "--expert-parallel-size": "--ep-size",
    "--ep": "--ep-size",
    "--nccl-init-addr": "--dist-init-addr",
}
_SWITCHES = ("--enable-deterministic-inference", "--enable-dp-attention", "--enable-ssl-refresh")
# switches that may be on by default, and that `--no-…` turns off
_NEGATABLE = (
    "--allow-local-media-files", "--allow-private-media-hosts", "--dcp-replicate-q-proj", "--dllm-fdfo",
    "--enable-decoder-swa-bounded-replay", "--enable-dsa-fused-indexer", "--enable-flashmla-prefill-token-packing",
    "--enable-fused-qk-norm-rope", "--enable-megamoe-for-layernorm-sp", "--enable-tf32-matmul",
    "--enable-tp-lm-head-all-to-all", "--experts-shared-outer-loras", "--lora-strict-loading", "--mm-enable-dp-encoder",
    "--ple-offload-embedding", "--speculative-enable-w4a4-mxfp4-megamoe",
)  # fmt: skip
# flags that are dropped, and why nothing is lost
_NEEDLESS = {
    "--dist-init-addr": "each launch picks a free rendezvous port",
    "--nccl-port": "each launch picks a free rendezvous port",
    "--disaggregation-bootstrap-port": "only a prefill worker has one",
    "--ssl-ca-certs": "SGLang needs it only to call itself",
}
_ONE_MACHINE = "serve runs on one machine; for a group on several hosts, use infctl deploy"
_FLEET = "edit the output of --dry-run and run infctl apply"
# flags that are accepted only with SGLang's default value: that value, and what to do for another
_ONLY_DEFAULT = {
    "--nnodes": ("1", _ONE_MACHINE),
    "--node-rank": ("0", _ONE_MACHINE),
    "--disaggregation-mode": ("null", f"a prefill/decode pair needs a group of each role; {_FLEET}"),
    "--ssl-keyfile-password": ("", "the gateway reads only plain keys; decrypt it with openssl pkey"),
}
_TAKEN = {
    *("--model-path", "--served-model-name", "--weight-version", "--context-length", "--config"),
    *("--host", "--port", "--api-key", "--admin-api-key", "--ssl-certfile", "--ssl-keyfile"),
    *("--tp-size", "--pp-size", "--dp-size", "--ep-size", "--base-gpu-id", "--gpu-id-step"),
    *("--max-running-requests", "--max-running-requests-cap", "--max-queued-requests"),
    *(*_SWITCHES, *_NEEDLESS, *_ONLY_DEFAULT),
}
# Mistakes that SGLang would report only after a download and its imports. All but the first are vLLM's flags.
_MISTAKES = {
    "--replica": "--replicas",
    "--max-model-len": "--context-length",
    "--gpu-memory-utilization": "--mem-fraction-static",
    "--max-num-seqs": "--max-running-requests",
    "--max-num-batched-tokens": "--chunked-prefill-size",
    "--enable-auto-tool-choice": "--tool-call-parser alone",
    "--enable-prefix-caching": "no flag: SGLang caches prefixes by default",
}
_KEYS = ("--api-key", "--admin-api-key")
# flags whose value is text even if it looks like a number or a boolean
_TEXT = re.compile(r".*-(key|name|path|dir|folder|version|revision|certfile|keyfile)")
_NUMBER = re.compile(r"(\d{1,12}(?:\.\d{1,6})?)([kMG]i?|Ki)?", re.ASCII)
_UNITS = {None: 1, "k": 10**3, "M": 10**6, "G": 10**9, "Ki": 2**10, "Mi": 2**20, "Gi": 2**30}


@dataclass(frozen=True, slots=True)
class SglangArguments:
    """`taken` has the flags that infctl implements, by their full names. `rest` goes to the engine unchanged."""

    taken: dict[str, str] = field(repr=False)
    rest: tuple[str, ...]
    notes: tuple[str, ...]

    def text(self, flag: str) -> str:
        return self.taken.get(flag, "")

    def number(self, flag: str, default: int, least: int = 1, most: int = 2**31) -> int:
        """Return a flag's integer, which may have a suffix as in `32k` or `32Ki`. Raises UsageError."""
        if flag not in self.taken:
            return default
        match = _NUMBER.fullmatch(self.taken[flag].strip())
        value = round(float(match[1]) * _UNITS[match[2]], 3) if match and match[2] in _UNITS else -1.0
        if not (value.is_integer() and least <= value <= most):
            raise UsageError(f"{flag}: expected a whole number from {least} to {most}, not {self.taken[flag]!r}")
        return int(value)


def read_arguments(words: Sequence[str], *, spans_hosts: bool = False) -> SglangArguments:
    """Parse `[MODEL] FLAGS...` with its `--config` file, which the flags override. Raises UsageError or ConfigError."""
    if list(words[1:3]) == ["-m", "sglang.launch_server"]:
        words = words[3:]
    taken, rest = _split(words)
    if "--config" in taken:
        filed, more = _split(list(_from_file(Path(taken.pop("--config")))))
        if "--config" in filed:
            raise ConfigError("a --config file cannot name another one")
        taken = filed | taken
        rest = more + rest
    problems = [
        f"{flag} cannot be honoured: {instead}"
        for flag, (default, instead) in _ONLY_DEFAULT.items()
        if not (spans_hosts and flag in ("--nnodes", "--node-rank")) and taken.pop(flag, default) != default
    ]
    if value_of(rest, TOKENIZER_PATH) == taken.get("--model-path"):
        rest = without(rest, [TOKENIZER_PATH])
    rest = rewritten(rest, TOKENIZER_PATH, _resolve_tokenizer)
    problems += [f"{reason}; remove the flag, or use SGLang without infctl" for _, reason in refused(rest)]
    if problems:
        raise UsageError("\n".join(problems), reason="FlagRefused")
    notes = tuple(f"{flag} is ignored: {reason}" for flag, reason in _NEEDLESS.items() if flag in taken)
    return SglangArguments(taken, tuple(rest), (*notes, *no_effect_warnings(rest)))


def _resolve_tokenizer(value: str) -> str:
    """Return an absolute path, or a Hugging Face ID as it is."""
    path = os.path.expanduser(value)
    return value if repo_of(value) and not os.path.exists(path) else os.path.abspath(path)


def _split(words: Sequence[str]) -> tuple[dict[str, str], list[str]]:
    """Return the flags that infctl takes over, and all other words. Raises UsageError."""
    taken: dict[str, str] = {}
    rest: list[str] = []
    models: list[str] = []
    remaining = list(words)
    in_values = False
    while remaining:
        word = remaining.pop(0)
        name, equals, value = word.partition("=")
        if instead := _MISTAKES.get(flag_name(word)):
            raise UsageError(f"neither infctl nor SGLang has the flag {name}", hint=f"use {instead}")
        refuse_own_flag(word)
        flag = taken_over(word)
        if not flag:
            in_values = in_values or word.startswith("-")
            (rest if in_values else models).append(word)
            continue
        in_values = False
        if flag in _SWITCHES:
            if equals:
                raise UsageError(f"{name} takes no value")
        elif not equals:
            if not remaining or remaining[0].startswith("--"):
                raise UsageError(f"{name} needs a value")
            value = remaining.pop(0)
        taken[flag] = value
    if models and len({*models, taken.setdefault("--model-path", models[0])}) > 1:
        raise UsageError(
            "more than one model is given", hint="give MODEL or --model-path, and quote values with spaces"
        )
    return taken, rest


def taken_over(word: str) -> str:
    """Return the full name of a flag that infctl takes over, else "". Raises UsageError if it is ambiguous."""
    flags = sorted({_ALIASES.get(flag, flag) for flag in meanings(word)})
    if len(flags) > 1:
        raise UsageError(f"{word.partition('=')[0]} is ambiguous: it could be {', '.join(flags)}")
    return flags[0] if flags and flags[0] in _TAKEN else ""


def _from_file(path: Path) -> Iterator[str]:
    """Yield the words that SGLang's YAML configuration stands for. Raises ConfigError."""
    for document in parse(read_file(path), str(path)):
        fail(document.problems)
        if not isinstance(document.data, dict):
            fail([document.problem((), "expected a mapping of SGLang's flags to their values")])
        for key, value in document.data.items():
            flag = f"--{key.replace('_', '-')}"
            full_name = taken_over(flag) or flag
            spelling = document.spellings.get((key,))
            if full_name in _KEYS and not (spelling or (isinstance(value, str) and value.strip())):
                fail([document.problem((key,), "expected a key", "to serve without one, remove the line")])
            is_switch = isinstance(value, bool) and full_name not in _TAKEN
            if spelling and _TEXT.fullmatch(full_name) and not is_switch:
                yield f"{flag}={spelling}"
            elif value is True:
                yield flag
            elif value is False and flag in _NEGATABLE:
                yield f"--no-{flag.removeprefix('--')}"
            elif isinstance(value, list):
                yield from (flag, *map(_argument_text, value)) if value else ()
            elif value is not False and value is not None:
                yield f"{flag}={_argument_text(value)}"


def _argument_text(value: object) -> str:
    return json.dumps(value) if isinstance(value, dict) else str(value)
