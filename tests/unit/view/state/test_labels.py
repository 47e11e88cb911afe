"""Nodes are selected by their node.yaml labels, even while their daemon is down."""

import pytest

from infctl.domain.errors import UsageError
from infctl.store.records.cluster import NodeStatus
from infctl.view.state.labels import labels_of, nodes_with
from infctl.view.state.snapshot import Snapshot


def test_selector_needs_all_labels() -> None:
    snapshot = Snapshot()
    for name, labels in (("b", {"rack": "r7", "row": "1"}), ("a", {"rack": "r7"}), ("c", {"rack": "r8"}), ("d", {})):
        snapshot.node_status[name] = NodeStatus(node=name, labels=labels)
    assert nodes_with(snapshot, labels_of("rack=r7")) == ["a", "b"]
    assert nodes_with(snapshot, labels_of("rack=r7, row=1")) == ["b"]
    assert nodes_with(snapshot, labels_of("rack=r9")) == []


@pytest.mark.parametrize("text", ["rack", "rack=", "=r7", "rack=r7,", "rack=R7"])
def test_invalid_selector_is_refused(text: str) -> None:
    with pytest.raises(UsageError):
        labels_of(text)
