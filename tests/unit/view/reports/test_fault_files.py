"""A fault bundle contains the whole timeline, with placeholders for people, addresses and secrets."""

import json

from infctl.store.keys import Keys
from infctl.view.reports.fault_files import BundleRedactor, fault_files
from tests.unit.view.snapshots import NOW, add_event, faulty_snapshot, put, stream

K = Keys()


def test_a_bundle_has_the_whole_chain_and_nothing_else() -> None:
    snapshot = faulty_snapshot()
    put(snapshot, K.stream("r8"), stream("r8", group="b", principal="somebody-else"))
    bundle = fault_files(snapshot, "gpu-7", NOW, BundleRedactor())
    assert bundle.ids == {"f1", "gpu-7"} and bundle.launches == {"a-1": "a"}
    assert len(bundle.files["events.json"]) == 7
    assert [notice["fault_id"] for notice in bundle.files["notices.json"]] == ["f1"]
    assert [document["metadata"]["name"] for document in bundle.files["streams.json"]] == ["r0", "r1"]
    assert [document["metadata"]["name"] for document in bundle.files["groups.json"]] == ["a"]
    assert "3 affected, 2 resumed" in bundle.files["explanation.txt"]


def test_placeholders_are_consistent() -> None:
    snapshot = faulty_snapshot()
    add_event(snapshot, 80, "group.restarted", "group/a", "f1", launch="a-1", by="amy@ops", token="hunter2-and-more")
    add_event(
        snapshot,
        81,
        "rank.exited",
        "group/a",
        "f1",
        launch="a-1",
        evidence="10.1.2.3 is gone, --api-key abcdefgh was wrong",
    )
    redactor = BundleRedactor()
    files = fault_files(snapshot, "f1", NOW, redactor).files
    text = json.dumps(files)
    for secret in ("team-0", "team-1", "amy", "hunter2", "10.1.2.3", "abcdefgh"):
        assert secret not in text, secret
    assert [document["status"]["client"] for document in files["streams.json"]] == ["<person-1>", "<person-2>"]
    assert "2 keys, <person-1>, <person-2>" in files["explanation.txt"]
    assert (
        redactor.log("peer 10.1.2.3 left\ntext='the prompt'")
        == "peer <ip-1> left\n[1 line with prompts or answers left out]"
    )


def test_bundle_without_notice_uses_events() -> None:
    snapshot = faulty_snapshot()
    snapshot.faults.clear()
    bundle = fault_files(snapshot, "f2", NOW, BundleRedactor())
    assert bundle.launches == {"b-1": "b"} and bundle.files["notices.json"] == bundle.files["streams.json"] == []
