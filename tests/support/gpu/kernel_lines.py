"""The sample kernel log lines of tests/data/xid_lines.txt, each with its expected parse."""

import re
from pathlib import Path

from infctl.domain.gpu.kernel.line import KernelLine, LineKind, Severity

PATH = Path(__file__).parents[2] / "data" / "xid_lines.txt"
_FIELDS = {"gi": "gi", "ci": "ci", "by": "caused_by", "link": "link", "inj": "injected", "sub": "subcode",
           "sw": "switch", "xid": "xid", "pid": "pid"}  # fmt: skip


def samples() -> list[tuple[str, dict[str, object]]]:
    """(line, its parts by the names of `KernelLine`; `kind` None where it does not concern a GPU)."""
    pairs = []
    line = ""
    for text in PATH.read_text().splitlines():
        if text.startswith("L: "):
            line = text[3:]
        elif text.startswith("P: "):
            pairs.append((line, _parse_expected(text[3:])))
    return pairs


def fields_of(line: KernelLine | None) -> dict[str, object]:
    """What a parse says, in the words of the samples: `text` only of lines whose samples tell it."""
    if line is None:
        return {"kind": None}
    names = ("kind", "pci", "xid", "pid", "process", "gi", "ci", "caused_by", "action", "unit", "severity", "link",
             "injected", "subcode", "status", "switch", "uuid")  # fmt: skip
    parts = {name: value for name in names if (value := getattr(line, name)) not in (None, "")}
    if line.kind in (LineKind.XID, LineKind.SXID):
        parts["text"] = line.text
    return parts


def _parse_expected(text: str) -> dict[str, object]:
    parts: dict[str, object] = {}
    if match := re.search(r" msg='(.*)'$", text):
        parts["text"] = match[1]
        text = text[: match.start()]
    for word in text.split():
        name, _, value = word.partition("=")
        if name == "kind":
            parts["kind"] = None if value == "none" else LineKind(value)
        elif value == "None":
            continue
        elif name in _FIELDS:
            parts[_FIELDS[name]] = int(value)
        elif name == "st":
            parts["status"] = int(value, 16)
        elif name == "act":
            before, after = value.split(">")
            parts["action"] = (int(before), int(after))
        elif name == "sev":
            parts["severity"] = Severity(value)
        else:
            parts[{"name": "process"}.get(name, name)] = value
    return parts
