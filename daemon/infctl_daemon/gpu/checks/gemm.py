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


def left_element(kind: str, i: int, k: int) -> int:
    """Element of the left matrix; it depends on i and k modulo 7 (float32) or 3."""
    return (3 * i + 5 * k) % 7 - 2 if kind == "float32" else (i + k) % 3 - 1


def right_element(kind: str, k: int, j: int) -> int:
    """Element of the right matrix; it depends on k and j modulo 5 (float32) or 3."""
    return (2 * k + 3 * j) % 5 - 1 if kind == "float32" else (k * j) % 3 - 1


def matrices(kind: str, size: int, inner: int) -> tuple[Matrix, Matrix, Matrix]:
    """Return (left, right, product) as lists of integer rows. Equal rows are shared."""
    left_rows = [[left_element(kind, i, k) for k in range(inner)] for i in range(7)]
    columns = [[right_element(kind, k, j) for k in range(inner)] for j in range(5 if kind == "float32" else 3)]
    row_period = 7 if kind == "float32" else 3
    column_period = len(columns)
    dots = [[sum(a * b for a, b in zip(row, column)) for column in columns] for row in left_rows[:row_period]]  # noqa: B905
    rows = [[dots[i][j % column_period] for j in range(size)] for i in range(row_period)]
    right_rows = [[columns[j % column_period][k] for j in range(size)] for k in range(inner)]
    return [left_rows[i % row_period] for i in range(size)], right_rows, [rows[i % row_period] for i in range(size)]


def check_product(torch: Any, device: str, kind: str, size: int, inner: int) -> str:
    """Multiply on the device and describe any error, or return ""."""
    left_rows, right_rows, expected = matrices(kind, size, inner)
    dtype = getattr(torch, kind)
    first = torch.tensor(left_rows, dtype=dtype, device=device)
    second = torch.tensor(right_rows, dtype=dtype, device=device)
    for round_number in range(1, ROUNDS + 1):
        actual = torch.matmul(first, second).cpu().tolist()
        if len(actual) != size or any(len(row) != size for row in actual):
            return f"{kind}: the product has the wrong shape (round {round_number})"
        wrong = [
            (i, j)
            for i in range(size)
            if actual[i] != expected[i]
            for j in range(size)
            if actual[i][j] != expected[i][j]
        ]
        if wrong:
            i, j = wrong[0]
            return (
                f"{kind}: {len(wrong)} of {size * size} elements are wrong (round {round_number}); "
                f"[{i}][{j}] is {actual[i][j]} and should be {expected[i][j]}"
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

    def print_verdict(ok: bool | None, why: str = "", devices: Sequence[str] = ()) -> int:
        took = round((time.monotonic() - began) * 1000.0, 1)
        emit({"ok": ok, "why": why, "took_ms": took, "devices": list(devices)})
        return 0 if ok else 1

    emit({"phase": "torch"})
    try:
        torch = importlib.import_module("torch")
    except Exception as error:
        return print_verdict(None, f"torch cannot be imported: {one_line(error)}")
    if arguments.device == "cuda" and getattr(getattr(torch, "version", None), "cuda", None) is None:
        return print_verdict(None, "this torch is built without CUDA")
    emit({"phase": "context"})
    names: list[str] = []
    try:
        devices = devices_of(torch, arguments.device)
        if not devices:
            return print_verdict(None, "CUDA sees no device")
        for device in devices:
            if arguments.device == "cuda":
                names.append(torch.cuda.get_device_name(device))
                torch.cuda.synchronize(device)
            emit({"phase": "product"})
            for kind, (size, inner) in SIZES[arguments.device].items():
                problem = check_product(torch, device, kind, size, inner)
                if problem:
                    return print_verdict(False, f"{device}: {problem}", names or devices)
    except Exception as error:
        return print_verdict(None, one_line(error), names)
    return print_verdict(True, "", names or devices)


def emit(message: dict[str, Any]) -> None:
    sys.stdout.write(json.dumps(message) + "\n")
    sys.stdout.flush()


def one_line(error: BaseException) -> str:
    return f"{type(error).__name__}: {' '.join(str(error).split())}"[:2000]


if __name__ == "__main__":
    sys.exit(main())
