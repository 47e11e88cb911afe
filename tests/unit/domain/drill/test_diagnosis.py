"""A drill accepts only a finding about its own fault, and answers only for the findings that it has caused."""

import re

from infctl.config.documents.drill import shipped
from infctl.domain.drill.diagnosis import expect_finding, find_new
from infctl.domain.drill.model import Act, Fault, Part
from infctl.domain.drill.plan import Hit


def test_every_shipped_fault_has_a_finding():
    hits = [Hit(fault, "group/a", launches=("a-1",)) for drill in shipped().values() for fault in drill.faults]
    assert {hit.fault.act for hit in hits if not expect_finding(hit)} == {Act.LEAVE, Act.MIGRATE}


def test_earlier_crash_or_wrong_cause_does_not_count():
    pattern = expect_finding(Hit(Fault(Act.KILL, Part.RANK), "a rank of group/a", launches=("a-2",)))
    assert re.search(pattern, "ok faults: group/a lost launch a-2 1s ago: process-exited")
    assert not re.search(pattern, "ok faults: group/a lost launch a-1 1s ago: process-exited")
    assert not re.search(pattern, "ok faults: group/a lost launch a-2 1s ago: hang")


def test_only_new_findings_in_scope_count():
    before = ["warn clocks: node/n1 is 3 s behind", "warn plugin: group/p-0 cannot stream"]
    same = ["warn clocks: node/n1 is 4 s behind", "warn plugin: group/p-2 cannot stream"]
    ours = "warn pools: pool/p is degraded"
    others = ["bad pools: pool/p2 does not serve", "warn clocks: node/n2 is 3 s behind"]
    assert find_new(before, [*same, ours, *others], None) == (ours, *others)
    assert find_new(before, [*same, ours, *others], {"pool/p", "group/p-2"}) == (ours,)
