"""As much of torch as the canaries use, on lists. FAKE_TORCH says how it misbehaves; never on our own path."""

import os
import time
from types import SimpleNamespace
from typing import Any

HOW = os.environ.get("FAKE_TORCH", "")
if HOW == "broken":
    raise OSError("libtorch.so: cannot open shared object file")
if HOW == "slow":
    time.sleep(600)


def hang() -> None:
    """Tells that it has come so far, where FAKE_TORCH_MARK names a file for it."""
    if mark := os.environ.get("FAKE_TORCH_MARK"):
        open(mark, "w").close()
    time.sleep(600)


float32 = "float32"
bfloat16 = "bfloat16"


class Tensor:
    def __init__(self, rows: list[Any]) -> None:
        self.rows = rows

    def cpu(self) -> Tensor:
        return self

    def tolist(self) -> list[Any]:
        return self.rows

    def remainder(self, by: int) -> Tensor:
        return Tensor([value % by for value in self.rows])

    def __add__(self, other: float) -> Tensor:
        return Tensor([value + other for value in self.rows])

    def __mul__(self, other: float) -> Tensor:
        return Tensor([value * other for value in self.rows])


def tensor(rows: list[Any], dtype: str = "", device: str = "") -> Tensor:
    return Tensor([[float(value) for value in row] for row in rows])


def arange(size: int, dtype: str = "", device: str = "") -> Tensor:
    return Tensor([float(i) for i in range(size)])


_products = 0


def matmul(a: Tensor, b: Tensor) -> Tensor:
    global _products
    _products += 1
    if HOW == "hang":
        hang()
    if HOW == "crash":
        os.abort()
    if HOW == "leave":
        os._exit(0)
    if HOW == "full":
        raise RuntimeError("CUDA out of memory. Tried to allocate 4.00 MiB")
    if HOW == "error":
        raise RuntimeError("CUDA error: all CUDA-capable devices are busy or unavailable")
    columns = list(zip(*b.rows))  # noqa: B905
    rows = [[sum(x * y for x, y in zip(row, column)) for column in columns] for row in a.rows]  # noqa: B905
    if HOW == "zero":
        rows = [[0.0] * len(row) for row in rows]
    if HOW == "wrong" and _products == 2:
        rows[5][7] += 1.0
    if HOW == "nan":
        rows[0][0] = float("nan")
    return Tensor(rows)


def _context() -> None:
    if HOW == "no-context":
        raise RuntimeError("CUDA error: unspecified launch failure")
    if HOW == "old-driver":
        raise RuntimeError("The NVIDIA driver on your system is too old (found version 12020)")


_visible = [gpu for gpu in os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",") if gpu]
version = SimpleNamespace(cuda=None if HOW == "cpu-build" else "13.0")
cuda = SimpleNamespace(
    init=_context,
    device_count=lambda: 0 if HOW == "none" else len(_visible),
    get_device_name=lambda device: f"Fake {_visible[int(str(device).rpartition(':')[2])]}",
    synchronize=lambda device: None,
    set_device=lambda device: None,
)
