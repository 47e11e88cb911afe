"""Runs `make test-long` in named shards. Split a shard that takes more than 20 minutes on two cores."""

import argparse
import os
import subprocess
import sys
import time
from pathlib import Path

ROOT = Path(__file__).parents[2]
BIN = Path(sys.executable).parent

# Globs under tests/, each perhaps with a test's name. A test belongs to the first shard that matches it.
SHARDS = {
    "verdicts": ("simulation/test_verdicts.py",),
    "seeds": ("simulation/test_random_faults.py",),
    "simulation": ("simulation",),
    "soak": ("soak",),
    "compat": ("compat",),
    "property": ("property",),
    "drills": ("drills",),
    "valkey": ("faults/store/test_valkey.py", "contract"),
    "stores": ("faults/store",),
    "limits": ("faults/gateway/test_*limit.py", "faults/gateway/test_storage_budget.py"),
    "gateway": ("faults/gateway", "matrix"),
    "rollouts-sglang": ("faults/rollouts/*.py::test_a_rollout_of_arguments_on_sglang", "faults/sglang/test_bad_*"),
    "rollouts-evidence": ("faults/rollouts/test_evidence.py",),
    "rollouts": ("faults/rollouts", "faults/controller"),
    "nodes": ("faults/node", "faults/gpu"),
    "first-month": ("root/test_first_month.py", "root/test_new_host.py"),
    "serve": ("faults/test_*.py", "root"),
    "parity-recovery": ("parity/test_recovery.py",),
    "parity": ("parity",),
    "conformance": ("conformance",),
    "sglang-builds": ("faults/sglang/test_other_builds.py",),
    "sglang-transfers": ("faults/sglang/test_pairs.py::test_window",),
    "sglang-pair-drills": ("faults/sglang/test_pairs.py::test_drill",),
    "sglang-pairs": ("faults/sglang/test_pairs.py",),
    "sglang-faults": ("faults/sglang/test_engine_faults.py", "faults/sglang/test_stateful_replay.py"),
    "sglang-kv": ("faults/sglang/test_kv_store.py", "faults/sglang/test_tuned_decoding.py"),
    "sglang-kv-families": ("faults/sglang/test_kv_families.py",),
    "sglang-smolvlm": (
        "faults/sglang/test_media_models.py::test_smolvlm_describes_a_picture_also_through_a_killed_scheduler",
    ),
    "sglang-models": ("faults/sglang/test_*_models.py",),
    "sglang-canary": ("faults/sglang/test_real_canary.py",),
    "sglang-smollm": ("faults/sglang/test_real_*",),
    "sglang-clients": ("faults/sglang/test_with_clients.py",),
    "sglang-conversations": ("faults/sglang/test_conversations.py",),
    "sglang-agents": ("faults/sglang/test_coding_agents.py", "faults/sglang/test_model_swap.py"),
    "sglang": ("faults/sglang",),
    "others": ("",),
}
COMMANDS = {
    "hypothesis": [["env", "INFCTL_HYPOTHESIS=long", BIN / "pytest", "-m", "not long", "-n", "2", "tests/property"]],
    "sglang-drills": [
        [BIN / "infctl", "drill", "run", drill, "--fresh", "--engine", "sglang"]
        for drill in ("kill-gateway", "freeze-etcd")
    ],
}


def _expand(pattern: str) -> list[str]:
    """Return the prefixes of the tests' ids."""
    glob, separator, name = pattern.partition("::")
    paths = sorted(ROOT.glob(f"tests/{glob}"))
    return [
        f"{path.relative_to(ROOT)}{separator}{name}{'/' if path.is_dir() else ''}"
        for path in paths
        if not name or f"def {name}(" in path.read_text()
    ]


def list_prefixes(shard: str) -> list[str]:
    return [prefix for pattern in SHARDS[shard] for prefix in _expand(pattern)]


def _make_commands(shard: str, pytest_args: list[str]) -> list[list]:
    if shard in COMMANDS:
        return COMMANDS[shard]
    names = list(SHARDS)
    taken = [f"--deselect={prefix}" for name in names[: names.index(shard)] for prefix in list_prefixes(name)]
    durations = f"--junitxml=build/durations/test-long-{shard}.xml"
    return [[BIN / "pytest", "-m", "long", durations, *taken, *list_prefixes(shard), *pytest_args]]


def _run(shard: str, pytest_args: list[str]) -> bool:
    began = time.monotonic()
    env = os.environ | {"PYTHONHASHSEED": "0"}  # so that simulated tests repeat
    codes = [subprocess.call(command, cwd=ROOT, env=env) for command in _make_commands(shard, pytest_args)]
    minutes = (time.monotonic() - began) / 60
    print(f"== shard {shard} {'FAILED' if any(codes) else 'passed'} in {minutes:.1f} min", flush=True)
    return not any(codes)


def main() -> int:
    names = [*SHARDS, *COMMANDS]
    parser = argparse.ArgumentParser(prog="make test-long", description=__doc__)
    parser.add_argument("--shard", choices=[*names, "list"], metavar="SHARD", help="default: all, one after another")
    args, pytest_args = parser.parse_known_args()
    if args.shard == "list":
        print(*names, sep="\n")
        return 0
    failed = [shard for shard in ([args.shard] if args.shard else names) if not _run(shard, pytest_args)]
    if failed:
        print(f"== failed shards: {' '.join(failed)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
