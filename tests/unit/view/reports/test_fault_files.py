"""A fault bundle contains the whole timeline, with placeholders for people, addresses and secrets."""

from __future__ import annotations

import json

from infctl.store.keys import Keys
from infctl.view.reports.fault_files import BundleRedactor, fault_files
from tests.unit.view.dashboard.test_board import NOW, put, stream
from tests.unit.view.explain.test_fault import broken, say

K = Keys()


def test_a_bundle_has_the_whole_chain_and_nothing_else() -> None:
    s = broken()
    put(s, K.stream("r8"), stream("r8", group="b", principal="somebody-else"))
    told = fault_files(s, "gpu-7", NOW, BundleRedactor())
    assert told.ids == {"f1", "gpu-7"} and told.launches == {"a-1": "a"}
    assert len(told.files["events.json"]) == 7
    assert [one["fault_id"] for one in told.files["notices.json"]] == ["f1"]
    assert [one["metadata"]["name"] for one in told.files["streams.json"]] == ["r0", "r1"]
    assert [one["metadata"]["name"] for one in told.files["groups.json"]] == ["a"]
    assert "3 affected, 2 resumed" in told.files["explanation.txt"]


def test_people_addresses_and_secrets_have_placeholders_the_same_ones_throughout() -> None:
    s = broken()
    say(s, 80, "group.restarted", "group/a", "f1", launch="a-1", by="amy@ops", token="hunter2-and-more")
    say(s, 81, "rank.exited", "group/a", "f1", launch="a-1", evidence="10.1.2.3 is gone, --api-key abcdefgh was wrong")
    hide = BundleRedactor()
    files = fault_files(s, "f1", NOW, hide).files
    whole = json.dumps(files)
    for gone in ("team-0", "team-1", "amy", "hunter2", "10.1.2.3", "abcdefgh"):
        assert gone not in whole, gone
    assert [one["status"]["client"] for one in files["streams.json"]] == ["<person-1>", "<person-2>"]
    assert "2 keys, <person-1>, <person-2>" in files["explanation.txt"]
    assert (
        hide.log("peer 10.1.2.3 left\ntext='the prompt'")
        == "peer <ip-1> left\n[1 line with prompts or answers left out]"
    )


def test_a_fault_whose_notice_is_gone_is_told_from_its_events() -> None:
    s = broken()
    s.faults.clear()
    told = fault_files(s, "f2", NOW, BundleRedactor())
    assert told.launches == {"b-1": "b"} and told.files["notices.json"] == told.files["streams.json"] == []
