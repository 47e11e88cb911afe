"""Builds the files of an incident bundle, each bounded in size and redacted."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from infctl.domain.gpu.findings.model import Finding
from infctl.domain.gpu.sample import GpuSample, NodeSample
from infctl.domain.ids import NAME
from infctl.domain.redaction import Redactor
from infctl.store.gpu_records import GpuRecord

FIRST = "incident.json"  # comes first, so that listing need not unpack the rest
KERNEL_BYTES = 1 << 20
LOG_BYTES = 2 << 20
LOGS_BYTES = 6 << 20
PART_BYTES = 1 << 20
MAX_GROUPS = 64
MAX_PROCESSES = 512
MAX_OWNERS = 64
_LINKS = ("nvlinks", "nvlinks_up", "nvlink_errors", "fabric_state", "fabric_status", "fabric_health")


@dataclass(frozen=True, slots=True)
class ProcessSnapshot:
    """A process's state letter from /proc and, if known, the kernel function that it waits in."""

    pid: int
    state: str
    title: str
    where: str = ""


@dataclass(frozen=True, slots=True)
class Incident:
    """A finding and its context. `logs` are the engine logs of the groups on the GPU.

    `kernel_lines` are oldest first. `secrets` are redacted everywhere. `prompts` keeps prompts in engine output, at an
    operator's request. `saved_at` is RFC 3339 UTC.
    """

    finding: Finding
    node: str
    saved_at: str
    gpu: GpuRecord | None = None
    driver: str = ""
    launches: tuple[str, ...] = ()
    kernel_lines: Sequence[str] = ()
    before: NodeSample | None = None
    after: NodeSample | None = None
    logs: Mapping[str, Path] = field(default_factory=dict)
    processes: Sequence[ProcessSnapshot] = ()
    secrets: tuple[str, ...] = ()
    prompts: bool = False


def files_of(incident: Incident) -> list[tuple[str, bytes]]:
    """Return the bundle's names and contents, `incident.json` first. An unreadable log is replaced by a note."""
    redactor = Redactor(incident.secrets)
    parts = [
        ("kernel.log", redactor.text(_last(incident.kernel_lines, KERNEL_BYTES)).encode()),
        ("nvml.json", _json({"before": _sample(incident.before), "after": _sample(incident.after)})),
        ("nvlink.json", _json({"before": _links(incident.before), "after": _links(incident.after)})),
        ("processes.txt", redactor.text(_processes(incident.processes)).encode()[:PART_BYTES]),
    ]
    logs = [(group, path) for group, path in sorted(incident.logs.items()) if NAME.fullmatch(group)][:MAX_GROUPS]
    share = min(LOG_BYTES, LOGS_BYTES // max(1, len(logs)))
    for group, path in logs:
        text = redactor.engine_log(_tail(path, share), prompts=incident.prompts)
        parts.append((f"group-{group}.log", text.encode("utf-8", "replace")[-share:]))
    return [(FIRST, _json(_facts(incident, redactor, parts))), *parts]


def _facts(incident: Incident, redactor: Redactor, parts: Sequence[tuple[str, bytes]]) -> dict[str, Any]:
    finding: dict[str, Any] = msgspec.to_builtins(incident.finding)
    finding["class"] = finding.pop("fault_class")
    finding["pids"] = finding["pids"][:MAX_OWNERS]
    return {
        "id": incident.finding.id,
        "node": incident.node,
        "saved_at": incident.saved_at,
        "finding": _redacted(finding, redactor),
        "gpu": _redacted(msgspec.to_builtins(incident.gpu), redactor) if incident.gpu else {},
        "driver": incident.driver,
        "boot_id": incident.finding.boot_id,
        "groups": [g for g in sorted(incident.logs) if NAME.fullmatch(g)][:MAX_GROUPS],
        "launches": list(incident.launches[:MAX_GROUPS]),
        "files": {name: len(content) for name, content in parts},
    }


def _redacted(value: Any, redactor: Redactor) -> Any:
    """Redact every string in plain data; log text and operator input appear in several fields."""
    if isinstance(value, str):
        return redactor.text(value[:1024])
    if isinstance(value, dict):
        return {name: _redacted(one, redactor) for name, one in value.items()}
    return [_redacted(one, redactor) for one in value] if isinstance(value, list) else value


def _json(value: Any) -> bytes:
    text = msgspec.json.format(msgspec.json.encode(value), indent=1)
    return text if len(text) <= PART_BYTES else b'{"left_out": "it is too long"}'


def _sample(sample: NodeSample | None) -> dict[str, Any] | None:
    if sample is None:
        return None
    plain = asdict(sample)
    for gpu in plain["gpus"]:
        gpu["owners"] = gpu["owners"] and gpu["owners"][:MAX_OWNERS]
    return plain


def _links(sample: NodeSample | None) -> list[dict[str, Any]] | None:
    return None if sample is None else [_links_of(gpu) for gpu in sample.gpus]


def _links_of(gpu: GpuSample) -> dict[str, Any]:
    return {"index": gpu.index, "pci": gpu.pci, **{name: getattr(gpu, name) for name in _LINKS}}


def _processes(processes: Sequence[ProcessSnapshot]) -> str:
    rows = [f"{p.pid:>8} {p.state:<2} {p.where or '-':<24} {p.title[:512]}" for p in processes[:MAX_PROCESSES]]
    return "\n".join([f"{'PID':>8} {'S':<2} {'WAITS IN':<24} TITLE", *rows, ""])


def _last(lines: Sequence[str], most: int) -> str:
    """Return the last lines that fit into `most` bytes."""
    kept: list[str] = []
    for line in reversed(lines):
        text = line.rstrip("\n")[:2048]
        most -= len(text.encode("utf-8", "replace")) + 1
        if most < 0:
            break
        kept.append(text)
    return "".join(f"{line}\n" for line in reversed(kept))


def _tail(path: Path, most: int) -> str:
    """Return the last whole lines of a file, up to `most` bytes."""
    try:
        with open(path, "rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(0, size - most))
            data = file.read(most)
    except OSError as error:
        return f"[not readable: {error.strerror or error}]\n"
    if size > most:
        data = data.partition(b"\n")[2]
    return data.decode("utf-8", "replace")
