"""Sets and removes single SGLang flags in a pool's template, for `infctl deploy pool/NAME`.

Invariant: a key of the template changes only if the edit changes what it would be, so the rest stays as it is.
"""

from collections.abc import Sequence
from math import ceil
from typing import Any

from infctl.client.serve.arguments import SglangArguments, taken_over
from infctl.client.serve.plan import read_sizes
from infctl.domain.engine.flags import flag_name, split_flags, values_in
from infctl.domain.errors import UsageError
from infctl.view.kinds import nearest

_KEYS = {
    "--tp-size": "tensorParallel",
    "--pp-size": "pipelineParallel",
    "--dp-size": "dataParallel",
    "--ep-size": "expertParallel",
    "--context-length": "contextLength",
    "--weight-version": "revision",
    "--enable-deterministic-inference": "deterministic",
}
_ALWAYS_SET = ("--model-path", "--served-model-name", "--nnodes")
_KEYS_FOR_ALL_REPLICAS = {"--max-running-requests": "maxRunning", "--max-queued-requests": "maxQueued"}


def edit_flags(template: dict[str, Any], arguments: SglangArguments, unset: Sequence[str]) -> list[str]:
    """Change the template, and return notes. Raises UsageError."""
    old = _read_flags(template)
    taken = dict(old.taken)
    flags = split_flags(old.rest)
    notes = []
    for name in (flag_name(f"--{word.lstrip('-')}") for word in unset):
        full_name = taken_over(name).removesuffix("-cap")
        if full_name in _ALWAYS_SET:
            raise UsageError(f"{name} cannot be removed", hint="give it another value")
        if taken.pop(full_name, None) is None and flags.pop(name, None) is None:
            suggestion = nearest(name, [*flags, *taken])
            notes.append(f"the pool has no flag {name}{f'; did you mean {suggestion}?' if suggestion else ''}")
    if "--max-running-requests-cap" in arguments.taken:
        taken.pop("--max-running-requests", None)
    for name, words in split_flags(arguments.rest).items():
        flags.pop(f"--{name.removeprefix('--no-')}" if name.startswith("--no-") else f"--no-{name[2:]}", None)
        if values_in(flags.get(name)) != values_in(words):  # another spelling is not worth a rollout
            flags[name] = words
    rest = [word for words in flags.values() for word in words]
    if flags == split_flags(old.rest):
        rest = list(old.rest)
    before = read_sizes(old, cpu=False, shares_memory=False)
    after = read_sizes(SglangArguments(taken | arguments.taken, tuple(rest), ()), cpu=False, shares_memory=False)
    for key in before.keys() - after.keys():
        template.pop(key, None)
    template |= {key: value for key, value in after.items() if value != before.get(key)}
    return notes


def _read_flags(template: dict[str, Any]) -> SglangArguments:
    """Return the command line that the template stands for."""
    taken = {flag: str(template[key]) for flag, key in _KEYS.items() if template.get(key)}
    for flag, key in _KEYS_FOR_ALL_REPLICAS.items():
        if template.get(key) or key == "maxQueued":
            taken[flag] = str(ceil(template[key] / template["dataParallel"]))
    return SglangArguments(taken, tuple(template["engineArgs"]), ())
