"""The local cluster of drills on prefill/decode pairs, and the files through which they cut a KV transfer.

A prefill engine looks for a file with its group's name in the folder `KV_TRANSFER_FAULTS`. While there is one, its
transfers meet the fault in the first line, and it adds a line for each. The simulator does so by itself. SGLang needs
the hooks of infctl's test environment, which also replace its CUDA calls.
"""

from pathlib import Path
from typing import Any

from infctl.client.local.plan import Engine, Layout, Profile, documents
from infctl.config.replace_file import replace_file

ROLES = {"prefill-a": "prefill", "prefill-b": "prefill", "decode-a": "decode", "decode-b": "decode"}

_MOONCAKE_ARGS = ("--disaggregation-transfer-backend", "mooncake", "--dtype", "float32")
_MOONCAKE_ENV = {
    "MOONCAKE_PROTOCOL": "tcp",
    "MC_FORCE_TCP": "1",
    "SGLANG_HOST_IP": "127.0.0.1",
    "SGLANG_CPU_OMP_THREADS_BIND": "0",
    "SGLANG_DISAGG_PREFILL_EARLY_SEND_CACHED_PREFIX": "0",  # on 0.5.23 it needs CUDA
}
_DECODE_ARGS = ("--disaggregation-decode-retraction-backup", "none")  # the default needs CUDA


def paired_documents(profile: Profile, layout: Layout) -> list[dict[str, Any]]:
    """Return the documents of a pool with two prefill groups and two decode groups, of one rank each."""
    pool, group, *_ = documents(profile)
    spec_documents = [pool]
    for name, role in ROLES.items():
        args = profile.args
        env = profile.env | {"KV_TRANSFER_FAULTS": str(_folder(layout))}
        if profile.engine is Engine.SGLANG:
            args = (*args, *_MOONCAKE_ARGS, *(_DECODE_ARGS if role == "decode" else ()))
            env = env | _MOONCAKE_ENV
        spec = group["spec"] | {"role": role, "tensorParallel": 1, "engineArgs": list(args), "env": env}
        spec_documents.append(group | {"metadata": {"name": name}, "spec": spec})
    return spec_documents


def cut_transfers(layout: Layout, group: str, fault: str = "freeze") -> None:
    """Make a prefill group's transfers `freeze` or `reset` halfway, or deliver `corrupt` KV."""
    _folder(layout).mkdir(exist_ok=True)
    replace_file(_folder(layout) / group, f"{fault}\n")


def transfers_cut(layout: Layout, group: str) -> int:
    """Return how many of the group's transfers have met the fault."""
    return len((_folder(layout) / group).read_text().splitlines()) - 1


def restore_transfers(layout: Layout) -> None:
    for group in ROLES:
        (_folder(layout) / group).unlink(missing_ok=True)


def _folder(layout: Layout) -> Path:
    return layout.root / "transfer-faults"
