"""Selects nodes by their node.yaml labels, which stay in the node's status while its daemon is down."""

from __future__ import annotations

from collections.abc import Mapping

from infctl.domain.errors import UsageError
from infctl.domain.ids import check_name
from infctl.view.state.snapshot import Snapshot


def labels_of(text: str) -> dict[str, str]:
    """Parse a selector such as `rack=7,row=b`. Raises UsageError."""
    found = {}
    for part in text.split(","):
        key, equals, value = part.strip().partition("=")
        if not equals:
            raise UsageError(f"invalid label {part!r}", hint="use KEY=VALUE[,KEY=VALUE...]")
        found[check_name(key, "label")] = check_name(value, "label value")
    return found


def carries(labels: Mapping[str, str], wanted: Mapping[str, str]) -> bool:
    return wanted.items() <= labels.items()


def nodes_with(s: Snapshot, wanted: Mapping[str, str]) -> list[str]:
    """Return the sorted names of the matching nodes."""
    return sorted(name for name, status in s.node_status.items() if carries(status.labels, wanted))
