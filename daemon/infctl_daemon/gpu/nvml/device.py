"""Samples one GPU through NVML, combining the fields that are due with cached ones.

A "lost" or "reset required" result ends the sample. Unsupported fields are retried only every ten minutes. The recovery
action is read first, because later calls may fail.
"""

from dataclasses import dataclass, field
from typing import Any

from infctl.domain.gpu.sample import NOT_SUPPORTED, GpuSample
from infctl_daemon.gpu.nvml.probes import (
    FIELDS,
    LOST,
    NO_FUNCTION,
    PROBES,
    RESET_REQUIRED,
    UNSUPPORTED,
    NvmlCallError,
    Probe,
    call,
    code_name,
    field_value,
)

FATAL = (LOST, RESET_REQUIRED)
RECHECK_SECONDS = 600.0  # seconds until an unsupported field is retried


@dataclass(slots=True)
class GpuReader:
    """Reads one GPU through a handle from this process's NVML init."""

    nv: Any
    handle: Any
    index: int
    pci: str
    _values: dict[str, Any] = field(default_factory=dict)
    _missing: dict[str, str] = field(default_factory=dict)
    _due: dict[str, float] = field(default_factory=dict)

    @property
    def uuid(self) -> str:
        return self._values.get("uuid") or ""

    @property
    def name(self) -> str:
        return self._values.get("name") or ""

    def read_uuid(self) -> str:
        """Return the UUID, or "". Raises NvmlCallError if the GPU is lost or needs a reset."""
        try:
            self._values["uuid"] = str(call(self.nv, lambda: self.nv.nvmlDeviceGetUUID(self.handle)))
        except NvmlCallError as error:
            if error.code in FATAL:
                raise
        return self.uuid

    def sample(self, now: float, *, full: bool = False) -> GpuSample:
        """Sample the GPU at the monotonic time `now`. With `full`, also read fields that are not due."""
        try:
            self._query_fields(now, full)
            for probe in PROBES:
                if self._is_due(probe.fields[0], now, full):
                    self._query(probe, now)
        except NvmlCallError as error:
            return GpuSample(self.index, self.pci, self.uuid, self.name, error=error.code)
        return GpuSample(self.index, self.pci, **self._values, missing=dict(self._missing))

    def _is_due(self, name: str, now: float, full: bool) -> bool:
        due = self._due.get(name, 0.0)
        unsupported = self._missing.get(name) in (NOT_SUPPORTED, code_name(NO_FUNCTION))
        return now >= due or (full and not unsupported)

    def _query(self, probe: Probe, now: float) -> None:
        try:
            values = call(self.nv, lambda: probe.query(self.nv, self.handle))
        except NvmlCallError as error:
            for name in probe.fields:
                self._mark_missing(name, error, now, probe.interval)
            return
        for name, value in zip(probe.fields, values, strict=True):
            self._store(name, value, now, probe.interval)

    def _query_fields(self, now: float, full: bool) -> None:
        due = [probe for probe in FIELDS if self._is_due(probe.field, now, full)]
        ids = [field_id for probe in due for field_id in probe.ids]
        try:
            answers = call(self.nv, lambda: self.nv.nvmlDeviceGetFieldValues(self.handle, ids)) if ids else ()
        except NvmlCallError as error:
            for probe in due:
                self._mark_missing(probe.field, error, now, probe.interval)
            return
        by_id = dict(zip(ids, answers, strict=True))
        for probe in due:
            parts = []
            first_error = None
            for field_id in probe.ids:
                try:
                    parts.append(field_value(by_id[field_id]))
                except NvmlCallError as error:
                    first_error = first_error or error
                    if error.code in FATAL:
                        raise
            if parts:
                self._store(probe.field, probe.read(sum(parts)), now, probe.interval)
            elif first_error:
                self._mark_missing(probe.field, first_error, now, probe.interval)

    def _store(self, name: str, value: Any, now: float, interval: float) -> None:
        self._values[name] = value
        self._missing.pop(name, None)
        self._due[name] = now + interval

    def _mark_missing(self, name: str, error: NvmlCallError, now: float, interval: float) -> None:
        """Mark a field as missing, or re-raise an error that affects the whole GPU."""
        if error.code in FATAL:
            raise error
        if name not in ("uuid", "name"):  # a handle's GPU never changes, so keep its identity
            self._values[name] = None
        self._missing[name] = code_name(error.code) if error.code else "UNREADABLE"
        self._due[name] = now + (RECHECK_SECONDS if error.code in (UNSUPPORTED, NO_FUNCTION) else interval)
