"""Level 3: an all-reduce over the visible devices (NCCL; gloo on CPUs), in which every element must be exact.

The script starts one copy of itself per rank, in its own process group. Each rank's input encodes its number, which
exposes a missing or duplicated rank. Progress and verdict lines are as in `gemm.py`.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

# float32 elements: up to 64 MiB over NVLink or PCIe, far less on CPUs
SIZES = {"cuda": (1 << 10, 1 << 18, 1 << 24), "cpu": (1 << 8, 1 << 12)}
BACKEND = {"cuda": "nccl", "cpu": "gloo"}
ROUNDS = 2
MAX_LIST_ELEMENTS = 1 << 18  # up to this many elements are compared in plain Python
CYCLE = 7  # the elements of a tensor repeat with this period


def make_input(torch: Any, rank: int, size: int, device: str) -> Any:
    """Return this rank's input: (rank + 1) · (1 … 7, repeated)."""
    ramp = torch.arange(size, dtype=torch.float32, device=device)
    return (ramp.remainder(CYCLE) + 1) * float(rank + 1)


def describe_errors(torch: Any, tensor: Any, size: int, world_size: int) -> str:
    """Describe the errors in a summed CPU tensor, or return ""."""
    total = world_size * (world_size + 1) // 2
    cycle = [float((i + 1) * total) for i in range(CYCLE)]
    if size > MAX_LIST_ELEMENTS:
        if torch.equal(tensor, torch.tensor(cycle * (size // CYCLE + 1), dtype=torch.float32)[:size]):
            return ""
        return f"some of {size} elements are not the sum of the ranks' inputs"
    actual = tensor.tolist()
    expected = (cycle * (size // CYCLE + 1))[:size]
    bad = [i for i in range(size) if actual[i] != expected[i]]
    if not bad:
        return ""
    return f"{len(bad)} of {size} elements are wrong; [{bad[0]}] is {actual[bad[0]]} and should be {expected[bad[0]]}"


def run_rank(kind: str, store_path: str, deadline: int) -> int:
    """Run as one rank: join, reduce, verify and print a verdict."""
    rank = int(os.environ["RANK"])
    world_size = int(os.environ["WORLD_SIZE"])
    try:
        torch = importlib.import_module("torch")
        distributed = importlib.import_module("torch.distributed")
    except Exception as error:
        return print_verdict(None, f"torch cannot be imported: {one_line(error)}")
    emit({"phase": "context"})
    name = "cpu"
    try:
        if kind == "cuda":
            torch.cuda.set_device(rank)
            name = torch.cuda.get_device_name(rank)
        distributed.init_process_group(
            BACKEND[kind],
            init_method=f"file://{store_path}",
            rank=rank,
            world_size=world_size,
            timeout=timedelta(seconds=deadline),
        )
        emit({"phase": "joined"})
        device = f"cuda:{rank}" if kind == "cuda" else "cpu"
        for size in SIZES[kind]:
            for round_number in range(1, ROUNDS + 1):
                tensor = make_input(torch, rank, size, device)
                distributed.all_reduce(tensor)
                why = describe_errors(torch, tensor.cpu(), size, world_size)
                if why:
                    return print_verdict(False, f"{size * 4} bytes, round {round_number}: {why}", name)
        distributed.destroy_process_group()
    except Exception as error:
        return print_verdict(None, one_line(error), name)
    return print_verdict(True, "", name)


def count_ranks(kind: str, ranks: int) -> tuple[int, str]:
    """Return the number of ranks to start, or 0 and the reason, without creating a CUDA context."""
    try:
        torch = importlib.import_module("torch")
    except Exception as error:
        return 0, f"torch cannot be imported: {one_line(error)}"
    if kind == "cpu":
        return ranks, ""
    if getattr(torch.version, "cuda", None) is None:
        return 0, "this torch is built without CUDA"
    count = int(torch.cuda.device_count())
    if not count or (ranks and count != ranks):
        return 0, f"CUDA sees {count} devices" + (f" instead of {ranks}" if ranks else "")
    return count, ""


def main() -> int:
    parser = argparse.ArgumentParser(description="checked all-reduce over every visible device")
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda")
    parser.add_argument("--ranks", type=int, default=0, help="number of ranks; 0: one per visible device")
    parser.add_argument("--deadline", type=int, default=120, help="seconds after which all processes exit")
    parser.add_argument("--meeting", default="", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    # the parent may be gone by then; SIGALRM's default action also ends a hung call
    signal.alarm(max(1, arguments.deadline))
    if arguments.meeting:
        return run_rank(arguments.device, arguments.meeting, arguments.deadline)
    began = time.monotonic()
    emit({"phase": "torch"})
    count, why = count_ranks(arguments.device, arguments.ranks)
    if not count:
        return print_verdict(None, why or "no ranks", took=time.monotonic() - began)
    with tempfile.TemporaryDirectory(prefix="infctl-allreduce-") as folder:
        outputs, exited = start_ranks(arguments.device, count, arguments.deadline, folder)
    verdicts = [read_verdict(output) for output in outputs]
    names = sorted({verdict["device"] for verdict in verdicts if verdict.get("device")})
    failures = [(rank, verdict) for rank, verdict in enumerate(verdicts) if verdict.get("ok") is not True]
    took = time.monotonic() - began
    if not failures:
        return print_verdict(True, "", took=took, devices=names)
    # a wrong sum counts first, then a crash; ranks that were killed only lost their peer
    for rank, verdict in failures:
        if verdict.get("ok") is False:
            return print_verdict(False, f"rank {rank}: {verdict['why']}", took=took, devices=names)
    reasons = {verdict["why"]: f"rank {rank}: {verdict['why']}" for rank, verdict in reversed(failures) if verdict}
    crashed = [rank for rank, verdict in failures if not verdict and rank in exited and "context" in outputs[rank]]
    if crashed:
        emit({"ok": False, "why": f"rank {crashed[0]}: exited without a verdict", "crashed": True, "devices": names})
        return 1
    return print_verdict(None, "; ".join(reasons.values()) or "a rank exited during its imports", "", took, names)


def start_ranks(kind: str, count: int, deadline: int, folder: str) -> tuple[list[str], set[int]]:
    """Run the ranks until one fails or all finish. Return their output, and which exited by themselves."""
    store_path = os.path.join(folder, "store")
    argv = [sys.executable, os.path.abspath(__file__), "--device", kind, "--meeting", store_path]
    argv += ["--deadline", str(deadline)]
    output_paths = [os.path.join(folder, f"rank-{rank}") for rank in range(count)]
    ranks: list[subprocess.Popen[bytes]] = []
    for rank, path in enumerate(output_paths):
        env = {**os.environ, "RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": str(count)}
        with open(path, "wb") as out:
            ranks.append(subprocess.Popen(argv, env=env, stdin=subprocess.DEVNULL, stdout=out))
    try:
        running = set(ranks)
        failed_at = 0.0
        importing = True
        while running:  # the alarm ends this, whatever the ranks do
            running -= {process for process in running if process.poll() is not None}
            failed = any(process.returncode for process in ranks)
            if importing and (failed or all('"context"' in read(path) for path in output_paths)):
                importing = False
                emit({"phase": "context"})
            if failed and not failed_at:
                failed_at = time.monotonic()
            if failed_at and time.monotonic() - failed_at > 1.0:
                break
            time.sleep(0.02)
    finally:
        exited = {rank for rank, process in enumerate(ranks) if process.poll() is not None}
        for process in ranks:
            if process.poll() is None:
                process.kill()
    return [read(path) for path in output_paths], exited


def read(path: str) -> str:
    with open(path, "rb") as out:
        return out.read(1 << 16).decode(errors="replace")


def read_verdict(text: str) -> dict[str, Any]:
    """Return a rank's verdict, or {}."""
    for line in reversed(text.splitlines()):
        try:
            message = json.loads(line)
        except ValueError:
            continue
        if isinstance(message, dict) and "ok" in message:
            return message
    return {}


def emit(message: dict[str, Any]) -> None:
    sys.stdout.write(json.dumps(message) + "\n")
    sys.stdout.flush()


def print_verdict(ok: bool | None, why: str, device: str = "", took: float = 0.0, devices: Sequence[str] = ()) -> int:
    verdict: dict[str, Any] = {"ok": ok, "why": why, "took_ms": round(took * 1000.0, 1), "devices": list(devices)}
    emit({**verdict, "device": device} if device else verdict)
    return 0 if ok else 1


def one_line(error: BaseException) -> str:
    return f"{type(error).__name__}: {' '.join(str(error).split())}"[:2000]


if __name__ == "__main__":
    sys.exit(main())
