"""Builds the files of a fault bundle from a snapshot.

Invariant: the files contain no keys, passwords, addresses or names of people. Each person and address gets the same
placeholder in every file.
"""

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
        return self._redact_values(redacted(value))

    def _redact_values(self, value: Any, key: str = "") -> Any:
        if isinstance(value, dict):
            return {name: self._redact_values(inner, name) for name, inner in value.items()}
        if isinstance(value, list):
            return [self._redact_values(element) for element in value]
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


def fault_files(snapshot: Snapshot, name: str, now: datetime, redactor: BundleRedactor) -> FaultFiles:
    """Build the files for a fault id that `explain.fault.is_known` accepts."""
    ids = related(snapshot, name)
    events = led_to(snapshot, ids)
    notices = sorted(
        (notice for notice in snapshot.faults.values() if notice.fault_id in ids), key=lambda notice: notice.at_ms
    )
    launches = {notice.launch: notice.group for notice in notices} | _find_ended_launches(events)
    groups = set(launches.values())
    streams = _find_streams(snapshot, events, launches)
    snapshot = replace(snapshot, streams={
        name: with_fields(stream, principal=redactor.person(stream.principal)) if stream.principal else stream
        for name, stream in sorted(snapshot.streams.items()) if name in streams
    })  # fmt: skip
    lines = page_lines(fault(PageContext(snapshot, now), name).page, 0)
    page = "\n".join("".join(text for text, _ in line) for line in lines)
    gpus = [gpu for gpu in documents(snapshot, Kind.GPU) if groups & set(gpu["status"].get("groups") or ())]
    group_documents = [group for group in documents(snapshot, Kind.GROUP) if group["metadata"]["name"] in groups]
    return FaultFiles(ids, launches, {
        "explanation.txt": redactor.text(page) + "\n",
        "events.json": redactor.documents(events),
        "notices.json": redactor.documents(msgspec.to_builtins(notices)),
        "streams.json": redactor.documents(documents(snapshot, Kind.STREAM)),
        "groups.json": redactor.documents(group_documents),
        "gpus.json": redactor.documents(gpus),
    })  # fmt: skip


def _find_ended_launches(events: Iterable[Doc]) -> dict[str, str]:
    """Return the launches named in group events, for when the fault notice has expired."""
    statuses = [event["status"] for event in events if event["status"]["subject"].startswith("group/")]
    return {
        str(status["fields"]["launch"]): status["subject"][6:] for status in statuses if status["fields"].get("launch")
    }


def _find_streams(snapshot: Snapshot, events: Iterable[Doc], launches: dict[str, str]) -> set[str]:
    """Return the streams that the events name or that are still recorded on these launches."""
    mentioned = {subject[7:] for event in events if (subject := event["status"]["subject"]).startswith("stream/")}
    return mentioned | {stream.stream for stream in snapshot.streams.values() if stream.launch in launches}
