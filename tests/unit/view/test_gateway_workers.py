"""A watch shows the workers of a gateway as one gateway."""

from infctl.store.records.gateways import GatewayRecord
from infctl.view.documents.changes import DocumentTracker
from infctl.view.kinds import Kind
from infctl.view.state.snapshot import Snapshot


def test_watch_merges_workers():
    snapshot = Snapshot()
    tracker = DocumentTracker(Kind.GATEWAY, snapshot)
    changes = []
    for name in ("edge-w1", "edge-w2") * 2:
        if snapshot.gateways.pop(name, None) is None:
            snapshot.gateways[name] = GatewayRecord(gateway=name, worker_of="edge", incarnation="a", url="", streams=3)
        changes += tracker.take(snapshot, [("gateways", name)])
    assert {change.document["metadata"]["name"] for change in changes} == {"edge"}
    history = [(change.type, change.document["status"]["streams"]) for change in changes]
    assert history == [("ADDED", 3), ("MODIFIED", 6), ("MODIFIED", 3), ("DELETED", 3)]
