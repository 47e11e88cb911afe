"""Builds the files of a fault bundle from a snapshot.

Invariant: the files contain no keys, passwords, addresses or names of people. Each person and address gets the same
placeholder in every file.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any

import msgspec
from msgspec.structs import replace as with_fields

from infctl.domain.redaction import Redactor
from infctl.view.describe.context import PageContext
from infctl.view.describe.render import page_lines
from infctl.view.documents.build import Doc, documents
from infctl.view.explain.fault import fault, related
from infctl.view.gpu.timeline import led_to
from infctl.view.kinds import Kind
from infctl.view.redact import redacted
from infctl.view.state.snapshot import Snapshot

Files = dict[str, Any]  # documents, text or bytes by file name


class BundleRedactor:
    """Redacts the files of one bundle with consistent placeholders."""

    def __init__(self) -> None:
        self._redactor = Redactor()
        self._people: dict[str, str] = {}

    def text(self, text: str) -> str:
        return self._redactor.text(text)

    def log(self, text: str) -> str:
        """Redact an engine log, dropping lines that contain prompts or output."""
        return self._redactor.engine_log(text)

    def person(self, name: str) -> str:
        """Return the placeholder for an API key's name or an operator."""
        return self._people.setdefault(name, f"<person-{len(self._people) + 1}>")

    def documents(self, value: Any) -> Any:
        return self._plain(redacted(value))

    def _plain(self, value: Any, key: str = "") -> Any:
        if isinstance(value, dict):
            return {name: self._plain(inner, name) for name, inner in value.items()}
        if isinstance(value, list):
            return [self._plain(one) for one in value]
        if not isinstance(value, str):
            return value
        # actors with a "/" are gateways and daemons, not people
        return self.person(value) if value and key in ("actor", "by") and "/" not in value else self.text(value)


@dataclass(frozen=True, slots=True)
class FaultFiles:
    """`ids` are the related fault ids; `launches` maps each launch that the fault ended to its group."""

    ids: frozenset[str]
    launches: dict[str, str]
    files: Files


def fault_files(s: Snapshot, name: str, now: datetime, hide: BundleRedactor) -> FaultFiles:
    """Build the files for a fault id that `explain.fault.is_known` accepts."""
    ids = related(s, name)
    events = led_to(s, ids)
    notices = sorted((one for one in s.faults.values() if one.fault_id in ids), key=lambda one: one.at_ms)
    launches = {one.launch: one.group for one in notices} | _ended(events)
    groups = set(launches.values())
    streams = _streams(s, events, launches)
    s = replace(s, streams={
        name: with_fields(one, principal=hide.person(one.principal)) if one.principal else one
        for name, one in sorted(s.streams.items()) if name in streams
    })  # fmt: skip
    lines = page_lines(fault(PageContext(s, now), name).page, 0)
    page = "\n".join("".join(text for text, _ in line) for line in lines)
    gpus = [one for one in documents(s, Kind.GPU) if groups & set(one["status"].get("groups") or ())]
    of_groups = [one for one in documents(s, Kind.GROUP) if one["metadata"]["name"] in groups]
    return FaultFiles(ids, launches, {
        "explanation.txt": hide.text(page) + "\n",
        "events.json": hide.documents(events),
        "notices.json": hide.documents(msgspec.to_builtins(notices)),
        "streams.json": hide.documents(documents(s, Kind.STREAM)),
        "groups.json": hide.documents(of_groups),
        "gpus.json": hide.documents(gpus),
    })  # fmt: skip


def _ended(events: Iterable[Doc]) -> dict[str, str]:
    """Return the launches named in group events, for when the fault notice has expired."""
    said = [event["status"] for event in events if event["status"]["subject"].startswith("group/")]
    return {str(one["fields"]["launch"]): one["subject"][6:] for one in said if one["fields"].get("launch")}


def _streams(s: Snapshot, events: Iterable[Doc], launches: dict[str, str]) -> set[str]:
    """Return the streams that the events name or that are still recorded on these launches."""
    told = {subject[7:] for event in events if (subject := event["status"]["subject"]).startswith("stream/")}
    return told | {one.stream for one in s.streams.values() if one.launch in launches}
