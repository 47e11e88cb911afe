"""Time the content revision of 700 GB models: `python -m bench.node.revision`.

The files are sparse, so this measures everything but the disk. The number of reads shows what a disk would add.
"""

import json
import os
import tempfile
import time
from itertools import accumulate, pairwise
from pathlib import Path
from unittest import mock

from infctl_daemon.engine import digests

SHARDS = 163
EXPERTS = [14_680_064, 3_584] * 293  # bytes of the tensors of one shard: FP8 matrices and their scales
MODELS = {
    "mixture of experts": (".safetensors", EXPERTS),
    "dense": (".safetensors", [2**29] * 8),
    "PyTorch archives": (".bin", EXPERTS),
}


def write_model(folder: Path, suffix: str, tensors: list[int]) -> None:
    ends = list(accumulate(tensors, initial=0))
    header = json.dumps({f"tensor.{i}": {"data_offsets": span} for i, span in enumerate(pairwise(ends))}).encode()
    for shard in range(SHARDS):
        file = folder / f"model-{shard:05}{suffix}"
        file.write_bytes(len(header).to_bytes(8, "little") + header)
        os.truncate(file, 8 + len(header) + ends[-1])


def main() -> None:
    reads = 0
    pread = os.pread

    def counted(fd: int, length: int, offset: int) -> bytes:
        nonlocal reads
        reads += 1
        return pread(fd, length, offset)

    for name, (suffix, tensors) in MODELS.items():
        with tempfile.TemporaryDirectory() as folder, mock.patch("os.pread", counted):
            write_model(Path(folder), suffix, tensors)
            reads = 0
            began = time.monotonic()
            digests.content_revision(Path(folder))
            print(f"{name}: {SHARDS * sum(tensors) / 1e9:.0f} GB, {reads} reads, {time.monotonic() - began:.1f} s")


if __name__ == "__main__":
    main()
