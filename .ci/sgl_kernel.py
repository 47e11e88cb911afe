"""Stand-in for SGLang's compiled kernels on a plain CPU: every name resolves, and only the sampler's hash runs."""

from collections.abc import Callable
from typing import NoReturn

import torch

_MASK = 0xFFFFFFFF


def __getattr__(name: str) -> Callable[..., NoReturn]:
    if name.startswith("__"):
        raise AttributeError(name)

    def missing(*args: object, **kwargs: object) -> NoReturn:
        raise NotImplementedError(f"sgl_kernel.{name} needs a GPU build")

    return missing


def _rotate(x: torch.Tensor, bits: int) -> torch.Tensor:
    return ((x << bits) | (x >> (32 - bits))) & _MASK


@torch.library.custom_op("sgl_kernel::murmur_hash32_cpu", mutates_args=())
def _murmur_hash32(seed: torch.Tensor, positions: torch.Tensor, columns: torch.Tensor) -> torch.Tensor:
    """Return the 32-bit MurmurHash3 of (seed, position, column) for each row and column. Seeded sampling needs it."""
    seed = seed.view(torch.int64)[:, None]
    state = torch.zeros_like(seed)
    for block in (seed, seed >> 32, positions.long()[:, None], columns.long()[None, :]):
        scrambled = _rotate((block & _MASK) * 0xCC9E2D51 & _MASK, 15) * 0x1B873593 & _MASK
        state = (_rotate(state ^ scrambled, 13) * 5 + 0xE6546B64) & _MASK
    state = state ^ 16  # the length in bytes
    state = (state ^ (state >> 16)) * 0x85EBCA6B & _MASK
    state = (state ^ (state >> 13)) * 0xC2B2AE35 & _MASK
    return (state ^ (state >> 16)).to(torch.uint32)


@_murmur_hash32.register_fake
def _shape(seed: torch.Tensor, positions: torch.Tensor, columns: torch.Tensor) -> torch.Tensor:
    return seed.new_empty((seed.shape[0], columns.shape[0]), dtype=torch.uint32)
