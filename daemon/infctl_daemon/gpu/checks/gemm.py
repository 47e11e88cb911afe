"""Level 2: each visible device multiplies known matrices twice, and every element must be exact.

The inputs are small integers, so any summation order is exact in float32, TF32 and bfloat16. The expected result is
computed with Python integers, independently of torch. `{"phase": …}` lines report progress. The last line is the
verdict, `{"ok": true | false | null, "why": …, "took_ms": …, "devices": […]}`; null means that it did not finish.
"""

from __future__ import annotations

import argparse
import importlib
import json
import signal
import sys
import time
from collections.abc import Sequence
from typing import Any

Matrix = Any  # lists of rows: of integers here, of floats where they come from torch

# rows, columns and inner length; inner lengths keep every sum below what the type holds exactly (256 for bfloat16)
SIZES = {"cuda": {"float32": (1024, 1024), "bfloat16": (1024, 256)}, "cpu": {"float32": (64, 96), "bfloat16": (64, 96)}}
ROUNDS = 2


def left(kind: str, i: int, k: int) -> int:
    """Element of the left matrix; it depends on i and k modulo 7 (float32) or 3."""
    return (3 * i + 5 * k) % 7 - 2 if kind == "float32" else (i + k) % 3 - 1


def right(kind: str, k: int, j: int) -> int:
    """Element of the right matrix; it depends on k and j modulo 5 (float32) or 3."""
    return (2 * k + 3 * j) % 5 - 1 if kind == "float32" else (k * j) % 3 - 1


def matrices(kind: str, size: int, inner: int) -> tuple[Matrix, Matrix, Matrix]:
    """Return (left, right, product) as lists of integer rows. Equal rows are shared."""
    lefts = [[left(kind, i, k) for k in range(inner)] for i in range(7)]
    columns = [[right(kind, k, j) for k in range(inner)] for j in range(5 if kind == "float32" else 3)]
    period = 7 if kind == "float32" else 3
    turns = len(columns)
    dots = [[sum(a * b for a, b in zip(row, column)) for column in columns] for row in lefts[:period]]  # noqa: B905
    rows = [[dots[i][j % turns] for j in range(size)] for i in range(period)]
    across = [[columns[j % turns][k] for j in range(size)] for k in range(inner)]
    return [lefts[i % period] for i in range(size)], across, [rows[i % period] for i in range(size)]


def product(torch: Any, device: str, kind: str, size: int, inner: int) -> str:
    """Multiply on the device and describe any error, or return ""."""
    a, b, wanted = matrices(kind, size, inner)
    dtype = getattr(torch, kind)
    first = torch.tensor(a, dtype=dtype, device=device)
    second = torch.tensor(b, dtype=dtype, device=device)
    for turn in range(1, ROUNDS + 1):
        got = torch.matmul(first, second).cpu().tolist()
        if len(got) != size or any(len(row) != size for row in got):
            return f"{kind}: the product has the wrong shape (round {turn})"
        wrong = [(i, j) for i in range(size) if got[i] != wanted[i] for j in range(size) if got[i][j] != wanted[i][j]]
        if wrong:
            i, j = wrong[0]
            return (
                f"{kind}: {len(wrong)} of {size * size} elements are wrong (round {turn}); "
                f"[{i}][{j}] is {got[i][j]} and should be {wanted[i][j]}"
            )
    return ""


def devices_of(torch: Any, kind: str) -> list[str]:
    """Return the names of the visible devices."""
    if kind == "cpu":
        return ["cpu"]
    torch.cuda.init()
    return [f"cuda:{i}" for i in range(torch.cuda.device_count())]


def main() -> int:
    parser = argparse.ArgumentParser(description="checked matrix products on every visible device")
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda")
    parser.add_argument("--deadline", type=int, default=120, help="seconds after which this process exits")
    arguments = parser.parse_args()
    # the parent may be gone by then; SIGALRM's default action also ends a hung call
    signal.alarm(max(1, arguments.deadline))
    began = time.monotonic()

    def end(ok: bool | None, why: str = "", devices: Sequence[str] = ()) -> int:
        took = round((time.monotonic() - began) * 1000.0, 1)
        emit({"ok": ok, "why": why, "took_ms": took, "devices": list(devices)})
        return 0 if ok else 1

    emit({"phase": "torch"})
    try:
        torch = importlib.import_module("torch")
    except Exception as error:
        return end(None, f"torch cannot be imported: {one_line(error)}")
    if arguments.device == "cuda" and getattr(getattr(torch, "version", None), "cuda", None) is None:
        return end(None, "this torch is built without CUDA")
    emit({"phase": "context"})
    names: list[str] = []
    try:
        devices = devices_of(torch, arguments.device)
        if not devices:
            return end(None, "CUDA sees no device")
        for device in devices:
            if arguments.device == "cuda":
                names.append(torch.cuda.get_device_name(device))
                torch.cuda.synchronize(device)
            emit({"phase": "product"})
            for kind, (size, inner) in SIZES[arguments.device].items():
                wrong = product(torch, device, kind, size, inner)
                if wrong:
                    return end(False, f"{device}: {wrong}", names or devices)
    except Exception as error:
        return end(None, one_line(error), names)
    return end(True, "", names or devices)


def emit(words: dict[str, Any]) -> None:
    sys.stdout.write(json.dumps(words) + "\n")
    sys.stdout.flush()


def one_line(error: BaseException) -> str:
    return f"{type(error).__name__}: {' '.join(str(error).split())}"[:2000]


if __name__ == "__main__":
    sys.exit(main())
