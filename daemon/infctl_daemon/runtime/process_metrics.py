"""Process metrics that every daemon exports."""

import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path

from infctl import __version__
from infctl.adapters.etcd.tls import validity
from infctl.ports.tls import TlsFiles
from infctl_daemon.runtime.metrics import Catalogue, Family

PROCESS = Catalogue("infctl_process_")
INFO = PROCESS.gauge(
    "info", "Always 1; labelled with the process type, name and version.", process=(), name=(), version=()
)
STARTED = PROCESS.gauge("started_seconds", "Process start time, in Unix seconds.", unit="seconds")
CPU = PROCESS.counter("cpu_seconds", "CPU time used.", unit="seconds")
MEMORY = PROCESS.gauge("resident_memory_bytes", "Resident memory.", unit="bytes")
CERTIFICATE_EXPIRY = PROCESS.gauge(
    "certificate_expiry_seconds", "When each certificate in use expires, in Unix seconds.", unit="seconds", file=()
)
_PAGE = os.sysconf("SC_PAGE_SIZE")
_started_at = time.time()
_certificates: set[Path] = set()


def watch_certificates(*settings: TlsFiles | None) -> None:
    _certificates.update(path for files in settings if files for path in (files.ca, files.cert) if path)


def process_metrics(process: str, name: str) -> Iterator[Family]:
    yield INFO, {(process, name, __version__): 1}
    yield STARTED, {(): round(_started_at, 3)}
    times = os.times()
    yield CPU, {(): round(times.user + times.system, 2)}
    with open("/proc/self/statm") as statm:
        yield MEMORY, {(): int(statm.read().split()[1]) * _PAGE}
    expiries: dict[tuple[str, ...], float] = {}
    for path in sorted(_certificates):
        with contextlib.suppress(OSError, ValueError):  # whoever loads it reports that
            expiries[(str(path),)] = validity(path.read_text())[1].timestamp()
    yield CERTIFICATE_EXPIRY, expiries
