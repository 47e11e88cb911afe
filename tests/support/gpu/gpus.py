"""Fake GPUs for real daemons: a stub NVML library and a kernel log that the test writes."""

import fcntl
import itertools
import json
import os
import time
from pathlib import Path
from typing import Any

from tests.support.gpu.nvml import Scenario, library


def pci(index: int) -> str:
    """The address of a GPU of the stand-in, as the kernel writes it."""
    return f"0000:{index + 0x10:02x}:00"


class KernelLog:
    """A packet-mode pipe: each write is one record, as with /dev/kmsg. `path` can be opened by other processes."""

    def __init__(self) -> None:
        self._read, self._write = os.pipe2(os.O_DIRECT | os.O_CLOEXEC | os.O_NONBLOCK)
        fcntl.fcntl(self._write, fcntl.F_SETPIPE_SZ, 1 << 20)  # 256 records, not 16
        self._seq = itertools.count(1)
        self.path = f"/proc/{os.getpid()}/fd/{self._read}"

    def write(self, message: str, *, facility: int = 0) -> float:
        """Write one record; returns the moment, monotonic."""
        usec = int(time.clock_gettime(time.CLOCK_BOOTTIME) * 1e6)
        record = f"{facility * 8 + 4},{next(self._seq)},{usec},-;{message}\n".encode()
        at = time.monotonic()
        os.write(self._write, record)
        return at

    def xid(self, index: int, number: int, text: str = "", pid: int = 0) -> float:
        process = f"pid={pid}, name=sglang::schedul, " if pid else ""
        return self.write(f"NVRM: Xid (PCI:{pci(index)}): {number}, {process}{text}")

    def raw(self, record: bytes) -> None:
        """Write bytes that need not be a record; more than 4096 arrive as several."""
        os.write(self._write, record)

    def number(self) -> int:
        """A sequence number, for a record that the test writes itself."""
        return next(self._seq)

    def close(self) -> None:
        os.close(self._read)
        os.close(self._write)


class FakeGpus:
    """What a daemon's node.yaml is to say so that it watches these."""

    def __init__(self, folder: Path, count: int = 4) -> None:
        self.nvml = Scenario(folder, count=count)
        self.kernel = KernelLog()

    def config(self, **settings: Any) -> dict[str, Any]:
        gpu = {"watch": "on", "kernelLog": self.kernel.path, "nvmlLibrary": str(library()), "sampleSeconds": 1.0}
        return {"apiVersion": "infctl/v1", "kind": "NodeConfig", "gpu": {**gpu, **settings}}

    def write(self, file: Path, **settings: Any) -> Path:
        file.write_text(json.dumps(self.config(**settings)))
        return file

    def close(self) -> None:
        self.kernel.close()
