"""The report of `infctl node doctor`, and the order in which its checks are printed."""

import json
from collections.abc import Sequence
from typing import Any, Literal

from infctl.view.models.base import View

# duplicated from view.models.resources, which is slow to import
type ApiVersion = Literal["infctl/v1"]
API_VERSION: ApiVersion = "infctl/v1"
type AnswerWord = Literal["ok", "bad", "unknown"]

# failures come last, next to the prompt
ORDER: tuple[AnswerWord, ...] = ("ok", "unknown", "bad")
HEADS = ("RESULT", "CHECK", "GPU", "MESSAGE")
PROBE_HEADS = ("PROBE", "GPU", "RAW RESULT")
_MASKS = ("clock_reasons", "fabric_health")


class HostCheckView(View, frozen=True, kw_only=True):
    """The result of one check. `gpu` is a PCI address, or null for a host-wide check; `hint` suggests a fix."""

    check: str
    answer: AnswerWord
    gpu: str | None
    message: str
    hint: str | None


class HostReportView(View, frozen=True, kw_only=True, tag_field="kind", tag="HostReport"):
    """`infctl node doctor -o json`, for the host it ran on. `answer` is the worst result of all checks.

    `raw` holds the readings behind the checks: `host`, `nvml`, `kernel_log` and `canaries`. Its keys may change.
    """

    api_version: ApiVersion
    host: str
    answer: AnswerWord
    took_seconds: float
    checks: list[HostCheckView]
    raw: dict[str, Any] | None = None


def host_report(
    host: str, took_ms: float, checks: Sequence[HostCheckView], raw: dict[str, Any] | None = None
) -> HostReportView:
    answers = {check.answer for check in checks}
    worst: AnswerWord = next((answer for answer in reversed(ORDER) if answer in answers), "ok")
    return HostReportView(
        api_version=API_VERSION,
        host=host,
        answer=worst,
        took_seconds=round(took_ms / 1000.0, 3),
        checks=list(checks),
        raw=raw,
    )


def rows(view: HostReportView) -> list[tuple[str, ...]]:
    """Return the cells for `HEADS`, sorted by result (stable)."""
    ordered = sorted(view.checks, key=lambda check: ORDER.index(check.answer))
    return [(check.answer.upper(), check.check, check.gpu or "-", check.message) for check in ordered]


def probe_rows(view: HostReportView) -> list[tuple[str, ...]]:
    """Return the cells for `PROBE_HEADS`: each probe's value or NVML return code. GPUs that agree share a row."""
    raw = view.raw or {}
    if not (nvml := raw.get("nvml")):
        return []
    gpus = nvml["gpus"]
    host_probes = raw.get("host", {}) | {f"nvml_{name}": nvml[name] for name in ("driver", "library", "error")}
    table: list[tuple[str, ...]] = [(name, "-", _format_raw(name, value)) for name, value in host_probes.items()]
    for name in gpus[0] if gpus else ():
        if name in ("index", "missing"):
            continue
        results: dict[str, list[str]] = {}
        for gpu in gpus:
            results.setdefault(gpu["missing"].get(name) or _format_raw(name, gpu[name]), []).append(str(gpu["index"]))
        table += [
            (name, ",".join(indexes) if len(results) > 1 else "all", result) for result, indexes in results.items()
        ]
    return table


def _format_raw(name: str, value: Any) -> str:
    if name in _MASKS and value is not None:
        return hex(value)
    return value if value and isinstance(value, str) else json.dumps(value)


def hints(view: HostReportView) -> list[str]:
    """Return the distinct hints as `check (gpu): hint`, most severe last."""
    lines: dict[str, None] = {}
    for check in sorted(view.checks, key=lambda check: ORDER.index(check.answer)):
        if check.hint:
            lines[f"{check.check}{f' ({check.gpu})' if check.gpu else ''}: {check.hint}"] = None
    return list(lines)


def summary(view: HostReportView) -> str:
    count = {answer: sum(check.answer == answer for check in view.checks) for answer in ORDER}
    return f"{view.host}: {count['bad']} bad, {count['unknown']} unknown, {count['ok']} ok"
