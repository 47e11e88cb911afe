"""Selects nodes by their node.yaml labels, which stay in the node's status while its daemon is down."""

from collections.abc import Mapping

from infctl.domain.errors import UsageError
from infctl.domain.ids import check_name
from infctl.view.state.snapshot import Snapshot


def labels_of(text: str) -> dict[str, str]:
    """Parse a selector such as `rack=7,row=b`. Raises UsageError."""
    labels = {}
    for part in text.split(","):
        key, equals, value = part.strip().partition("=")
        if not equals:
            raise UsageError(f"invalid label {part!r}", hint="use KEY=VALUE[,KEY=VALUE...]")
        labels[check_name(key, "label")] = check_name(value, "label value")
    return labels


def carries(labels: Mapping[str, str], selector: Mapping[str, str]) -> bool:
    return selector.items() <= labels.items()


def nodes_with(snapshot: Snapshot, selector: Mapping[str, str]) -> list[str]:
    """Return the sorted names of the matching nodes."""
    return sorted(name for name, status in snapshot.node_status.items() if carries(status.labels, selector))
