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
LISTED = 1 << 18  # up to this many elements are compared in plain Python
CYCLE = 7  # the elements of a tensor repeat with this period


def given(torch: Any, rank: int, size: int, device: str) -> Any:
    """Return this rank's input: (rank + 1) · (1 … 7, repeated)."""
    ramp = torch.arange(size, dtype=torch.float32, device=device)
    return (ramp.remainder(CYCLE) + 1) * float(rank + 1)


def wrong(torch: Any, tensor: Any, size: int, world: int) -> str:
    """Describe the errors in a summed CPU tensor, or return ""."""
    total = world * (world + 1) // 2
    cycle = [float((i + 1) * total) for i in range(CYCLE)]
    if size > LISTED:
        if torch.equal(tensor, torch.tensor(cycle * (size // CYCLE + 1), dtype=torch.float32)[:size]):
            return ""
        return f"some of {size} elements are not the sum of the ranks' inputs"
    got = tensor.tolist()
    wanted = (cycle * (size // CYCLE + 1))[:size]
    bad = [i for i in range(size) if got[i] != wanted[i]]
    if not bad:
        return ""
    return f"{len(bad)} of {size} elements are wrong; [{bad[0]}] is {got[bad[0]]} and should be {wanted[bad[0]]}"


def as_rank(kind: str, meeting: str, deadline: int) -> int:
    """Run as one rank: join, reduce, verify and print a verdict."""
    rank = int(os.environ["RANK"])
    world = int(os.environ["WORLD_SIZE"])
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
            init_method=f"file://{meeting}",
            rank=rank,
            world_size=world,
            timeout=timedelta(seconds=deadline),
        )
        emit({"phase": "joined"})
        device = f"cuda:{rank}" if kind == "cuda" else "cpu"
        for size in SIZES[kind]:
            for turn in range(1, ROUNDS + 1):
                tensor = given(torch, rank, size, device)
                distributed.all_reduce(tensor)
                why = wrong(torch, tensor.cpu(), size, world)
                if why:
                    return print_verdict(False, f"{size * 4} bytes, round {turn}: {why}", name)
        distributed.destroy_process_group()
    except Exception as error:
        return print_verdict(None, one_line(error), name)
    return print_verdict(True, "", name)


def counted(kind: str, ranks: int) -> tuple[int, str]:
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
        return as_rank(arguments.device, arguments.meeting, arguments.deadline)
    began = time.monotonic()
    emit({"phase": "torch"})
    count, why = counted(arguments.device, arguments.ranks)
    if not count:
        return print_verdict(None, why or "no ranks", took=time.monotonic() - began)
    with tempfile.TemporaryDirectory(prefix="infctl-allreduce-") as folder:
        words, ended = start_ranks(arguments.device, count, arguments.deadline, folder)
    ends = [last(word) for word in words]
    names = sorted({end["device"] for end in ends if end.get("device")})
    told = [(rank, end) for rank, end in enumerate(ends) if end.get("ok") is not True]
    took = time.monotonic() - began
    if not told:
        return print_verdict(True, "", took=took, devices=names)
    # a wrong sum counts first, then a crash; ranks that were killed only lost their peer
    for rank, end in told:
        if end.get("ok") is False:
            return print_verdict(False, f"rank {rank}: {end['why']}", took=took, devices=names)
    whys = {end["why"]: f"rank {rank}: {end['why']}" for rank, end in reversed(told) if end}
    crashed = [rank for rank, end in told if not end and rank in ended and "context" in words[rank]]
    if crashed:
        emit({"ok": False, "why": f"rank {crashed[0]}: exited without a verdict", "crashed": True, "devices": names})
        return 1
    return print_verdict(None, "; ".join(whys.values()) or "a rank exited during its imports", "", took, names)


def start_ranks(kind: str, count: int, deadline: int, folder: str) -> tuple[list[str], set[int]]:
    """Run the ranks until one fails or all finish. Return their output, and which exited by themselves."""
    meeting = os.path.join(folder, "store")
    argv = [sys.executable, os.path.abspath(__file__), "--device", kind, "--meeting", meeting]
    argv += ["--deadline", str(deadline)]
    outs = [os.path.join(folder, f"rank-{rank}") for rank in range(count)]
    ranks: list[subprocess.Popen[bytes]] = []
    for rank, path in enumerate(outs):
        env = {**os.environ, "RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": str(count)}
        with open(path, "wb") as out:
            ranks.append(subprocess.Popen(argv, env=env, stdin=subprocess.DEVNULL, stdout=out))
    try:
        running = set(ranks)
        failed_at = 0.0
        importing = True
        while running:  # the alarm ends this, whatever the ranks do
            running -= {each for each in running if each.poll() is not None}
            failed = any(each.returncode for each in ranks)
            if importing and (failed or all('"context"' in read(path) for path in outs)):
                importing = False
                emit({"phase": "context"})
            failed_at = failed_at or (time.monotonic() if failed else 0.0)
            if failed_at and time.monotonic() - failed_at > 1.0:
                break
            time.sleep(0.02)
    finally:
        ended = {rank for rank, each in enumerate(ranks) if each.poll() is not None}
        for each in ranks:
            if each.poll() is None:
                each.kill()
    return [read(path) for path in outs], ended


def read(path: str) -> str:
    with open(path, "rb") as out:
        return out.read(1 << 16).decode(errors="replace")


def last(text: str) -> dict[str, Any]:
    """Return a rank's verdict, or {}."""
    for line in reversed(text.splitlines()):
        try:
            found = json.loads(line)
        except ValueError:
            continue
        if isinstance(found, dict) and "ok" in found:
            return found
    return {}


def emit(words: dict[str, Any]) -> None:
    sys.stdout.write(json.dumps(words) + "\n")
    sys.stdout.flush()


def print_verdict(ok: bool | None, why: str, device: str = "", took: float = 0.0, devices: Sequence[str] = ()) -> int:
    told: dict[str, Any] = {"ok": ok, "why": why, "took_ms": round(took * 1000.0, 1), "devices": list(devices)}
    emit({**told, "device": device} if device else told)
    return 0 if ok else 1


def one_line(error: BaseException) -> str:
    return f"{type(error).__name__}: {' '.join(str(error).split())}"[:2000]


if __name__ == "__main__":
    sys.exit(main())
