"""Table columns for each kind of object. Cells are formatted from the object's document."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from infctl.view.documents.build import Doc
from infctl.view.humanize import age, clock, reason_and_message, short, size, some_of
from infctl.view.kinds import Kind
from infctl.view.state.gpus import short_name
from infctl.view.state.groups import state_text
from infctl.view.state.hosts import ABSENT, UNREACHABLE
from infctl.view.state.pool_problems import unplaced_text

Cell = Callable[[Doc, datetime], str]


@dataclass(frozen=True, slots=True)
class Column:
    """A table column.

    `wide` columns appear only with `-o wide`, and `flex` columns may wrap. A change in a `restless` column does not
    count as an update when watching. `sort_by` overrides sorting by the cell's text. An `optional` column is left out
    of a listing in which it is empty.
    """

    title: str
    cell: Cell
    wide: bool = False
    right: bool = False
    flex: bool = False
    restless: bool = False
    sort_by: Callable[[Any], Any] | None = None
    sorts: bool = True
    optional: bool = False


def _format_cell(value: object) -> str:
    if value is None or value == "":
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return str(value)


def _name(title: str = "NAME") -> Column:
    return Column(title, lambda d, _: str(d["metadata"]["name"]))


def _status(title: str, key: str, *, wide: bool = False, right: bool = False) -> Column:
    return Column(
        title, lambda d, _: _format_cell(d["status"].get(key)), wide, right, sort_by=lambda d: d["status"].get(key)
    )


def _spec(title: str, key: str, *, wide: bool = False, right: bool = False) -> Column:
    return Column(title, lambda d, _: _format_cell((d["spec"] or {}).get(key)), wide, right)


def _message(title: str, key: str, max_length: int, *, wide: bool = False) -> Column:
    return Column(title, lambda d, _: short(d["status"].get(key), max_length), wide)


def _format_event(document: Doc) -> str:
    reason = document["status"]["reason"] or ""
    message = document["status"]["message"] or ""
    return reason_and_message(reason, message) or "-"


def _format_copies(status: Doc) -> str:
    nodes_by_state: dict[str, list[str]] = {}
    for copy in sorted(status["copies"], key=lambda copy: copy["state"]):
        node = copy["node"]
        if copy["state"] == "Downloading":
            node += f" ({copy['sizeBytes'] * 100 // status['sizeBytes']}%)"
        label = "" if copy["state"] == "Complete" else f"{copy['state'].lower()} on "
        nodes_by_state.setdefault(label, []).append(node)
    return "; ".join(label + some_of(nodes) for label, nodes in nodes_by_state.items())


def _is_stale(status: Doc) -> bool:
    return status["ownerHeard"] is False


def _gpus_ok(gpus: list[Doc]) -> str:
    """Format healthy and total GPUs as `7/8`."""
    return f"{sum(gpu['state'] == 'ok' for gpu in gpus)}/{len(gpus)}" if gpus else "-"


def _format_hosts(parts: list[Doc]) -> str:
    """Format per-host states as `a loaded, b loading, c absent`."""
    states = (f"{part['node']} {part['state'] or (ABSENT if part['heard'] else UNREACHABLE)}" for part in parts)
    return ", ".join(states) or "-"


def _role_total(title: str, count: Callable[[Doc], int]) -> Column:
    """Sum a count over the roles of a pool with templates."""

    def total(document: Doc) -> int | None:
        roles = document["status"]["roles"]
        return sum(map(count, roles.values())) if roles else None

    return Column(title, lambda d, _: _format_cell(total(d)), right=True, sort_by=total, optional=True)


def _rollout_state(rollout: Doc | None) -> str:
    if rollout is None:
        return "-"
    return "complete" if rollout["onlyReplicas"] else str(rollout["state"])


def _pool_message(status: Doc) -> str:
    rollout = status["rollout"]
    roles = status["roles"].items()
    if rollout is None:
        return "-"
    parts = [rollout["message"] if rollout["observedSpec"] else "waiting for the controller"]
    parts += [
        unplaced_text(role, counts["unplaced"], counts["whyUnplaced"]) for role, counts in roles if counts["unplaced"]
    ]
    return "; ".join(filter(None, parts)) or "-"


def group_notes(status: Doc) -> list[str]:
    return [note for note in ("slow", "outdated", "spare", "managed") if status.get(note)]


AGE = Column("AGE", lambda d, now: age(d["metadata"]["createdAt"], now), sort_by=lambda d: d["metadata"]["createdAt"])
GROUP_STATUS = Column("STATUS", lambda d, _: state_text(d["status"]["phase"], d["status"]["ownerHeard"]))

COLUMNS: dict[Kind, tuple[Column, ...]] = {
    Kind.NODE: (
        _name(),
        _status("STATUS", "phase"),
        _status("REASON", "reason"),
        Column("GROUPS", lambda d, _: str(len(d["status"]["groups"])), right=True),
        _status("CPUS", "cpus", right=True),
        Column(
            "MEMORY",
            lambda d, _: size(d["status"]["memoryBytes"]),
            right=True,
            sort_by=lambda d: d["status"]["memoryBytes"],
        ),
        AGE,
        _status("VERSION", "version", wide=True),
        _status("ADDRESS", "address", wide=True),
        Column("GPUS OK", lambda d, _: _gpus_ok(d["status"]["gpus"]), wide=True, right=True),
        Column("LABELS", lambda d, _: ",".join(f"{k}={v}" for k, v in d["status"]["labels"].items()) or "-", wide=True),
    ),
    Kind.GPU: (
        _status("NODE", "node"),
        _status("INDEX", "index", right=True),
        Column("NAME", lambda d, _: short_name(d["metadata"]["name"])),
        _status("MODEL", "model"),
        _status("STATE", "state"),
        _status("REASON", "reason"),
        Column("GROUPS", lambda d, _: ",".join(d["status"]["groups"]) or "-"),
        _status("HELD", "held"),
        Column("CORDONED", lambda d, _: "yes" if d["status"]["cordoned"] else "-", optional=True),
        Column("FINDINGS", lambda d, _: str(len(d["status"]["findings"])), right=True),
        Column("AGE", lambda d, now: age(d["status"]["since"], now), sort_by=lambda d: d["status"]["since"]),
        _status("PCI", "pci", wide=True),
        _status("UUID", "uuid", wide=True),
        _status("DRIVER", "driver", wide=True),
        _status("DRIVER ACTION", "recoveryAction", wide=True),
        Column("ACTION", lambda d, _: _format_cell(d["status"]["action"]), wide=True, flex=True),
    ),
    Kind.POOL: (
        _name(),
        _status("STATUS", "phase"),
        _spec("MODEL", "model"),
        Column("READY", lambda d, _: f"{d['status']['ready']}/{d['status']['groups']}", right=True),
        _spec("MIN", "minReady", right=True),
        _role_total("DESIRED", lambda role: role["desired"]),
        _role_total("UPDATED", lambda role: role["updated"]),
        _role_total("SPARES", lambda role: len(role["spares"])),
        Column("OUTDATED", lambda d, _: _format_cell(d["status"]["outdated"] or None), right=True, optional=True),
        Column("ROLLOUT", lambda d, _: _rollout_state(d["status"]["rollout"]), optional=True),
        Column("REVISIONS", lambda d, _: ",".join(short(r, 12) for r in d["status"]["revisions"]) or "-", wide=True),
        Column("MESSAGE", lambda d, _: _pool_message(d["status"]), flex=True, optional=True),
    ),
    Kind.GROUP: (
        _name(),
        GROUP_STATUS,
        Column(
            "REASON", lambda d, _: "OwnerNotHeard" if _is_stale(d["status"]) else _format_cell(d["status"]["reason"])
        ),
        _spec("POOL", "pool"),
        _spec("NODE", "node"),
        _spec("ENGINE", "engine"),
        _spec("TP", "tensorParallel", right=True),
        _status("GEN", "generation", right=True),
        _status("RESTARTS", "restarts", right=True),
        AGE,
        Column("NOTES", lambda d, _: ",".join(group_notes(d["status"])) or "-", optional=True),
        _status("LAUNCH", "launch", wide=True),
        _status("PID", "pid", wide=True, right=True),
        _status("URL", "url", wide=True),
        Column("HOSTS", lambda d, _: _format_hosts(d["status"]["hosts"]), wide=True),
        Column("MESSAGE", lambda d, _: _format_cell(d["status"]["message"]), wide=True, flex=True),
    ),
    Kind.ENDPOINT: (
        _name("GROUP"),
        _status("STATUS", "phase"),
        _status("POOL", "pool"),
        _status("GEN", "generation", right=True),
        _status("LAUNCH", "launch"),
        _status("URL", "url"),
        AGE,
        _status("MODEL", "model", wide=True),
        _status("CONTEXT", "contextLength", wide=True, right=True),
        Column("CAPS", lambda d, _: f"{d['status']['maxRunning']}+{d['status']['maxQueued']}", wide=True, right=True),
        _message("REVISION", "revision", 16, wide=True),
    ),
    Kind.STREAM: (
        _name("STREAM"),
        _status("STATUS", "phase"),
        _status("MODEL", "model"),
        _status("GROUP", "group"),
        Column("EPOCH", lambda d, _: f"{d['status']['term']}.{d['status']['attempt']}", right=True),
        _status("TOKENS", "committedTokens", right=True),
        _status("MIGRATIONS", "migrations", right=True),
        _status("CONTRACT", "contract"),
        AGE,
        Column("MOVING TO", lambda d, _: _format_cell((d["status"]["preparation"] or {}).get("group")), optional=True),
        _status("OWNER", "owner", wide=True),
        _status("CLIENT", "client", wide=True),
        _status("LAUNCH", "launch", wide=True),
        _status("PROMPT", "promptTokens", wide=True, right=True),
        _status("REPLAYED", "replayedTokens", wide=True, right=True),
        _status("FINISH", "finishReason", wide=True),
        Column("ERROR", lambda d, _: _format_cell(d["status"]["error"]), wide=True, flex=True),
    ),
    Kind.GATEWAY: (
        _name(),
        _status("STATUS", "phase"),
        _status("URL", "url"),
        _status("STREAMS", "streams", right=True),
        _status("QUEUED", "queued", right=True),
        Column("DATA AGE", lambda d, _: f"{d['status']['snapshotAgeSeconds']:.1f}s", right=True, restless=True),
        AGE,
        _status("VERSION", "version", wide=True),
        _status("ADMIN", "admin", wide=True),
        Column(
            "REVISION", lambda d, _: _format_cell(d["status"]["snapshotRevision"]), wide=True, right=True, restless=True
        ),
    ),
    Kind.EVENT: (
        Column("TIME", lambda d, now: clock(d["metadata"]["createdAt"], now), sort_by=AGE.sort_by),
        Column("AGE", AGE.cell, wide=True, sort_by=AGE.sort_by),
        _status("TYPE", "type"),
        _status("SUBJECT", "subject"),
        _status("ACTOR", "actor", wide=True),
        _status("FAULT", "faultId", wide=True),
        Column("ID", lambda d, _: str(d["metadata"]["name"]), wide=True),
        Column("MESSAGE", lambda d, _: _format_event(d), flex=True),
    ),
    Kind.VERDICT: (
        _name(),
        _status("TYPE", "type"),
        AGE,
        Column("EXPIRES", lambda d, now: clock(d["status"]["expiresAt"], now)),
        _status("STREAM", "stream", wide=True),
        Column("MESSAGE", lambda d, _: _format_cell(d["status"]["message"]), flex=True),
    ),
    Kind.MODEL: (
        _name(),
        _status("SOURCE", "source", wide=True),
        Column("SIZE", lambda d, _: size(d["status"]["sizeBytes"]), right=True),
        Column("POOLS", lambda d, _: _format_cell(some_of(d["status"]["pools"]))),
        Column("NODES", lambda d, _: _format_copies(d["status"]), flex=True),
    ),
}


def rows(kind: Kind, documents: list[Doc], now: datetime, *, wide: bool) -> tuple[list[Column], list[list[str]]]:
    return tabulate(COLUMNS[kind], documents, now, wide=wide)


def tabulate(
    all_columns: Sequence[Column], documents: list[Doc], now: datetime, *, wide: bool
) -> tuple[list[Column], list[list[str]]]:
    """Return the columns to show and the text of every cell."""
    columns = [column for column in all_columns if wide or not column.wide]
    columns = [
        column for column in columns if not column.optional or any(column.cell(d, now) != "-" for d in documents)
    ]
    return columns, [[column.cell(d, now) for column in columns] for d in documents]
