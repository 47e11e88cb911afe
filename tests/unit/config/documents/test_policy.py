"""The Policy document: errors with their lines, the canonical stored form, and applying changes."""

import pytest
import yaml

from infctl.client.ops.apply import ApplyOutcome, apply_specs
from infctl.client.ops.diff import canonical, changes, unified
from infctl.client.ops.specs import Spec, to_specs
from infctl.config.documents.load import load_documents
from infctl.domain.errors import ConfigError
from infctl.domain.gpu.types import FaultClass
from infctl.store.codec import decode
from infctl.store.keys import Keys
from infctl.store.records.gpus import DrillPolicy, GpuResetPolicy, Policy, XidRule
from tests.support.store.memory_store import MemoryStore

HEAD = "apiVersion: infctl/v1\nkind: Policy\nmetadata: {name: default}\n"
FULL = (
    HEAD
    + """\
spec:
  xids:
    - {number: 12028, class: info, reason: known, switch: true}
    - {number: 94, class: app, reason: our model survives it}
  gpuReset: {enabled: true, perDay: 2}
  drills: {enabled: true}
"""
)


def read(text: str) -> Spec:
    (spec,) = to_specs(load_documents([("p.yaml", text)]))
    return spec


def error_of(text: str) -> str:
    with pytest.raises(ConfigError) as caught:
        read(text)
    return caught.value.message


def test_policy_is_stored_with_sorted_rules() -> None:
    assert read(FULL) == Policy(
        xids=[
            XidRule(number=94, fault_class="app", reason="our model survives it"),
            XidRule(number=12028, fault_class="info", reason="known", switch=True),
        ],
        gpu_reset=GpuResetPolicy(enabled=True, per_day=2),
        drills=DrillPolicy(enabled=True),
    )
    assert read(f"{HEAD}spec: {{}}") == Policy()


@pytest.mark.parametrize("word", list(FaultClass))
def test_every_fault_class_is_accepted(word: FaultClass) -> None:
    spec = read(f"{HEAD}spec: {{xids: [{{number: 1, class: {word}, reason: r}}]}}")
    assert isinstance(spec, Policy)
    assert FaultClass(spec.xids[0].fault_class) is word


def test_all_policy_errors_are_reported_with_lines() -> None:
    errors = error_of("""\
apiVersion: infctl/v1
kind: Policy
metadata: {name: other}
spec:
  xids:
    - {number: 94, class: ap, reason: r}
    - {number: 94, class: app, reason: r}
    - {number: 94, class: app, reason: r, switch: true}
    - {number: 0, class: app, reason: ""}
    - {number: 5, class: app}
    - {number: 5.5, clas: app, reason: r}
  gpuReset: {perDay: 0, enable: true}
""").splitlines()
    for line in (
        "p.yaml:3: metadata.name: a cluster has one policy, which must be named default, not other",
        "p.yaml:6: spec.xids[0].class: unknown class 'ap', did you mean app?",
        "p.yaml:7: spec.xids[1].number: Xid 94 already has a rule: spec.xids[0] (keep one of them)",
        "p.yaml:10: spec.xids[4].reason: required, but missing",
        "p.yaml:11: spec.xids[5].clas: unknown key (did you mean class?)",
        "p.yaml:12: spec.gpuReset.enable: unknown key (did you mean enabled?)",
    ):
        assert f"  {line}" in errors
    assert not any(":8:" in line for line in errors)
    for key in ("spec.xids[3].number", "spec.xids[3].reason", "spec.xids[5].number", "spec.gpuReset.perDay"):
        assert any(f" {key}: " in line for line in errors)


@pytest.mark.parametrize("body", ["spec: 3", "spec: {xids: 3}", "spec: {xids: [3, null, [], {number: true}]}", ""])
def test_odd_shapes_are_problems_and_no_crash(body: str) -> None:
    assert "p.yaml" in error_of(HEAD + body)


def test_the_canonical_form_gives_the_same_policy_again() -> None:
    spec = read(FULL)
    assert read(yaml.safe_dump(canonical(spec))) == spec
    field_changes = changes(read(f"{HEAD}spec: {{}}"), spec)
    assert [(c.field, str(c.takes_effect)) for c in field_changes] == [
        ("xids", "now"),
        ("gpuReset.enabled", "now"),
        ("gpuReset.perDay", "now"),
        ("drills.enabled", "now"),
    ]
    assert unified(None, spec)[0] == "--- policy/default (in the cluster)"


async def test_apply_is_idempotent_and_keeps_unknown_fields() -> None:
    store = MemoryStore()
    keys = Keys("policy")
    spec = read(FULL)
    for outcome in (ApplyOutcome.CREATED, ApplyOutcome.UNCHANGED):
        assert [(a.address, a.outcome) async for a in apply_specs(store, keys, [spec])] == [("policy/default", outcome)]
    kv = await store.get(keys.policy)
    assert kv is not None
    assert decode(Policy, kv.value) == spec
    await store.put(keys.policy, kv.value[:-1] + b',"from_the_future":1}')
    assert [a.outcome async for a in apply_specs(store, keys, [read(f"{HEAD}spec: {{}}")])] == [ApplyOutcome.CONFIGURED]
    kv = await store.get(keys.policy)
    assert kv is not None
    assert decode(Policy, kv.value) == Policy()
    assert b"from_the_future" in kv.value
