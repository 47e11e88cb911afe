"""Process metrics that every daemon exports."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator

from infctl import __version__
from infctl_daemon.runtime.metrics import Catalogue, Family

PROCESS = Catalogue("infctl_process_")
INFO = PROCESS.gauge(
    "info", "Always 1; labelled with the process type, name and version.", process=(), name=(), version=()
)
STARTED = PROCESS.gauge("started_seconds", "Process start time, in Unix seconds.", unit="seconds")
CPU = PROCESS.counter("cpu_seconds", "CPU time used.", unit="seconds")
MEMORY = PROCESS.gauge("resident_memory_bytes", "Resident memory.", unit="bytes")
_PAGE = os.sysconf("SC_PAGE_SIZE")
_started_at = time.time()


def process_metrics(process: str, name: str) -> Iterator[Family]:
    yield INFO, {(process, name, __version__): 1}
    yield STARTED, {(): round(_started_at, 3)}
    times = os.times()
    yield CPU, {(): round(times.user + times.system, 2)}
    with open("/proc/self/statm") as statm:
        yield MEMORY, {(): int(statm.read().split()[1]) * _PAGE}
