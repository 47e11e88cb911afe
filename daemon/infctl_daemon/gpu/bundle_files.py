"""Builds the files of an incident bundle, each bounded in size and redacted."""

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
from infctl.store.records.gpus import GpuRecord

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
        ("kernel.log", redactor.text(_last_lines(incident.kernel_lines, KERNEL_BYTES)).encode()),
        ("nvml.json", _encode_json({"before": _sample_dict(incident.before), "after": _sample_dict(incident.after)})),
        ("nvlink.json", _encode_json({"before": _links(incident.before), "after": _links(incident.after)})),
        ("processes.txt", redactor.text(_process_table(incident.processes)).encode()[:PART_BYTES]),
    ]
    logs = [(group, path) for group, path in sorted(incident.logs.items()) if NAME.fullmatch(group)][:MAX_GROUPS]
    share = min(LOG_BYTES, LOGS_BYTES // max(1, len(logs)))
    for group, path in logs:
        text = redactor.engine_log(_read_tail(path, share), prompts=incident.prompts)
        parts.append((f"group-{group}.log", text.encode("utf-8", "replace")[-share:]))
    return [(FIRST, _encode_json(_metadata(incident, redactor, parts))), *parts]


def _metadata(incident: Incident, redactor: Redactor, parts: Sequence[tuple[str, bytes]]) -> dict[str, Any]:
    finding: dict[str, Any] = msgspec.to_builtins(incident.finding)
    finding["class"] = finding.pop("fault_class")
    finding["pids"] = finding["pids"][:MAX_OWNERS]
    return {
        "id": incident.finding.id,
        "node": incident.node,
        "saved_at": incident.saved_at,
        "finding": _redact(finding, redactor),
        "gpu": _redact(msgspec.to_builtins(incident.gpu), redactor) if incident.gpu else {},
        "driver": incident.driver,
        "boot_id": incident.finding.boot_id,
        "groups": [g for g in sorted(incident.logs) if NAME.fullmatch(g)][:MAX_GROUPS],
        "launches": list(incident.launches[:MAX_GROUPS]),
        "files": {name: len(content) for name, content in parts},
    }


def _redact(value: Any, redactor: Redactor) -> Any:
    """Redact every string in plain data; log text and operator input appear in several fields."""
    if isinstance(value, str):
        return redactor.text(value[:1024])
    if isinstance(value, dict):
        return {name: _redact(child, redactor) for name, child in value.items()}
    return [_redact(child, redactor) for child in value] if isinstance(value, list) else value


def _encode_json(value: Any) -> bytes:
    text = msgspec.json.format(msgspec.json.encode(value), indent=1)
    return text if len(text) <= PART_BYTES else b'{"left_out": "it is too long"}'


def _sample_dict(sample: NodeSample | None) -> dict[str, Any] | None:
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


def _process_table(processes: Sequence[ProcessSnapshot]) -> str:
    rows = [f"{p.pid:>8} {p.state:<2} {p.where or '-':<24} {p.title[:512]}" for p in processes[:MAX_PROCESSES]]
    return "\n".join([f"{'PID':>8} {'S':<2} {'WAITS IN':<24} TITLE", *rows, ""])


def _last_lines(lines: Sequence[str], max_bytes: int) -> str:
    """Return the last lines that fit into `max_bytes`."""
    newest_first: list[str] = []
    for line in reversed(lines):
        text = line.rstrip("\n")[:2048]
        max_bytes -= len(text.encode("utf-8", "replace")) + 1
        if max_bytes < 0:
            break
        newest_first.append(text)
    return "".join(f"{line}\n" for line in reversed(newest_first))


def _read_tail(path: Path, max_bytes: int) -> str:
    """Return the last whole lines of a file, up to `max_bytes`."""
    try:
        with open(path, "rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(0, size - max_bytes))
            data = file.read(max_bytes)
    except OSError as error:
        return f"[not readable: {error.strerror or error}]\n"
    if size > max_bytes:
        data = data.partition(b"\n")[2]
    return data.decode("utf-8", "replace")
