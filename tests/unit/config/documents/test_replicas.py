"""A pool's replicas, templates and rollout: validation, notes, the stored spec, and when a change takes effect."""

from pathlib import Path
from typing import Any

import pytest
import yaml

from infctl.client.ops.diff import TakesEffect, canonical, changes
from infctl.client.ops.specs import to_specs
from infctl.config.documents.load import load_documents, read_documents
from infctl.config.validation.check import Part
from infctl.domain.errors import ConfigError
from infctl.store.records.cluster import GroupSpec, PoolSpec, RoleSpec
from infctl.store.spec_hash import template_hash

TEMPLATE = {"engine": "sim", "modelPath": "/m", "maxRunning": 4, "maxQueued": 8}
ROLE = {"replicas": 2, "template": TEMPLATE}
PAIR = {"prefill": ROLE, "decode": ROLE}
FULL = {
    "replicas": 3,
    "spares": 1,
    "template": TEMPLATE | {"tensorParallel": 2, "port": 20000, "env": {"A": "b"}},
    "placement": {"nodeSelector": {"a": "b"}, "hostsPerGroup": 2, "spreadBy": "rack", "gpus": [1], "maxPerNode": 1},
    "autoscale": {"minReplicas": 2, "maxReplicas": 5, "queue": 3, "kvUsage": 0.5, "scaleUpSeconds": 1,
                  "scaleDownSeconds": 2},
    "rollout": {"maxSurge": 2, "maxUnavailable": 0, "canary": 1, "autoPromote": False, "autoRevert": False,
                "minHealthySeconds": 3, "progressDeadlineSeconds": 4},
}  # fmt: skip


def source(spec: dict[str, Any], name: str = "p") -> list[tuple[str, str]]:
    document = {"apiVersion": "infctl/v1", "kind": "Pool", "metadata": {"name": name}, "spec": {"model": "m", **spec}}
    return [("f", yaml.safe_dump(document, sort_keys=False))]


def stored(spec: dict[str, Any]) -> PoolSpec:
    (pool,) = to_specs(load_documents(source(spec)))
    assert isinstance(pool, PoolSpec)
    return pool


def role(**template: Any) -> dict[str, Any]:
    return ROLE | {"template": TEMPLATE | template}


def test_the_defaults_are_those_of_the_records() -> None:
    template = GroupSpec(name="", pool="", node="", engine="sim", model_path="/m", max_running=4, max_queued=8)
    assert stored(ROLE) == PoolSpec(
        name="p", model="m", canary_prompt="", roles={"unified": RoleSpec(replicas=2, template=template)}
    )
    assert [spec.template.role for spec in stored(PAIR).roles.values()] == ["prefill", "decode"]
    autoscaled = stored({"template": TEMPLATE, "autoscale": {"minReplicas": 3, "maxReplicas": 4}})
    assert autoscaled.roles["unified"].replicas == 3


@pytest.mark.parametrize("spec", [{}, ROLE, FULL, PAIR, ROLE | PAIR, ROLE | {"replicas": 0}])
def test_the_canonical_form_can_be_applied(spec: dict[str, Any]) -> None:
    assert stored(canonical(stored(spec))["spec"]) == stored(spec)


def test_every_key_is_stored() -> None:
    document = canonical(stored(FULL))["spec"]
    assert (document["replicas"], document["spares"]) == (3, 1)
    assert (document["autoscale"], document["rollout"]) == (FULL["autoscale"], FULL["rollout"])
    assert document["placement"] == {**FULL["placement"], "gpus": ["1"], "useGpus": True}  # type: ignore[dict-item]


def assert_same_keys(part: Part, document: dict[str, Any]) -> None:
    for name, field in type(part).model_fields.items():
        value = getattr(part, name)
        if isinstance(value, Part):
            assert_same_keys(value, document[field.alias])
        elif value is not None:
            assert field.alias in document, f"no record stores {type(part).__name__}.{name}"


def test_no_accepted_key_is_dropped() -> None:
    spec = FULL | {"kvStore": {"path": "/kv"}, "template": FULL["template"] | {"engine": "sglang", "image": "sglang"}}
    (located,) = load_documents(source(spec))
    assert_same_keys(located.document, canonical(stored(spec)))


def test_the_example_is_valid_and_draws_no_note() -> None:
    text = (Path(__file__).parents[4] / "configs" / "replicas.example.yaml").read_text()
    assert read_documents([("f", text)])[1] == []


ONE_EACH = {"placement": {"maxPerNode": 1}}
WRONG = [
    (ROLE | {"replicas": -1}, "f:7: spec.replicas: input should be greater than or equal to 0"),
    (ROLE | {"spares": 10**9}, "spec.spares: input should be less than or equal to 10000"),
    ({"replicas": 2}, "spec.template: required, but missing"),
    ({"template": TEMPLATE}, "spec.replicas: required with a template"),
    ({"rollout": {"canary": 1}}, "spec.rollout: has no effect without a template"),
    (ROLE | {"rollout": {"maxSurge": 0, "maxUnavailable": 0}}, "spec.rollout.maxUnavailable: maxSurge and"),
    (ROLE | {"rollout": {"maxSurge": "25%"}}, "spec.rollout.maxSurge: input should be a valid integer"),
    (ROLE | {"rollout": {"autoPromote": False}}, "spec.rollout.autoPromote: has no effect without canary"),
    (ROLE | {"rollout": {"progressDeadlineSeconds": 5}}, "spec.rollout.minHealthySeconds: minHealthySeconds (10)"),
    (ROLE | {"autoscale": {"minReplicas": 3, "maxReplicas": 2}}, "spec.autoscale.minReplicas: minReplicas (3) must"),
    (ROLE | {"autoscale": {"minReplicas": 3, "maxReplicas": 4}}, "spec.replicas: replicas (2) is outside"),
    (role(tensorParallel=3) | {"placement": {"hostsPerGroup": 2}}, "spec.placement.hostsPerGroup: 3 ranks do not"),
    (role(tensorParallel=2) | {"placement": {"gpus": [0]}}, "spec.placement.gpus: GPUs: 1, ranks on each host: 2"),
    (ROLE | {"placement": {"gpus": [0, "0"]}}, "spec.placement.gpus: a GPU is given twice"),
    (ROLE | {"placement": {"gpus": [0], "useGpus": False}}, "spec.placement.gpus: has no effect"),
    (role(port=20000), "spec.template.port: several groups on a node"),
    (dict.fromkeys(PAIR, role(port=20000) | ONE_EACH), "spec.decode.template.port: 20000 is less than 300 from"),
    (role(engine="sglang"), "spec.template.python: required with engine sglang"),
    (role(env={"HF_TOKEN": "x"}), "spec.template.env.HF_TOKEN: "),
    (role(engineArgs=["--port"]), "spec.template.engineArgs[0]: "),
    (role(drain={"deadlineSeconds": 5}), "spec.template.drain.killGraceSeconds: "),
    (role(node="n"), "spec.template.node: not allowed in a template"),
    (role(role="decode"), "spec.template.role: this template is for the role unified"),
    (PAIR | {"decode": role(tensorParalel=2)}, "spec.decode.template.tensorParalel: unknown key (did you mean"),
    ({"prefill": ROLE}, "spec.prefill: prefill groups cannot serve without decode groups"),
    (PAIR | {"decode": None}, "spec.decode.template: required, but missing"),
]


@pytest.mark.parametrize(("spec", "message"), WRONG, ids=[message for _, message in WRONG])
def test_an_impossible_spec_gets_one_error(spec: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        stored(spec)
    assert message in caught.value.message and "\n" not in caught.value.message


@pytest.mark.parametrize("value", [None, 1, "x", [], [[]], {"a": []}, True], ids=repr)
def test_any_value_in_any_section_is_accepted_or_a_config_error(value: Any) -> None:
    specs = [FULL | {key: value} for key in (*FULL, *PAIR)]
    specs += [FULL | {key: part | {inner: value}} for key, part in FULL.items() if isinstance(part, dict)
              for inner in part]  # fmt: skip
    for spec in specs:
        try:
            stored(spec)
        except ConfigError as error:
            assert "spec." in error.message


def test_the_name_must_leave_room_for_the_names_of_groups() -> None:
    assert load_documents(source({}, "p" * 63)) and load_documents(source(ROLE, "p" * 57))
    with pytest.raises(ConfigError, match=r"f:4: metadata\.name: has 57 characters, but at most 49 fit"):
        load_documents(source(PAIR, "p" * 57))


@pytest.mark.parametrize(
    ("spec", "note"),
    [
        (ROLE | {"minReady": 3}, "spec.replicas: 2 is less than minReady (3)"),
        (ROLE | {"minReady": 2, "rollout": {"maxSurge": 0}}, "a rollout cannot replace any group"),
        (ROLE | {"budgets": {"disruptions": 0}}, "rollouts and scaling down will wait"),
        (role(contextLength=100) | {"budgets": {"recoveryTokens": 9}}, "400 tokens that a replica may hold"),
        (role(engineArgs=["--device", "cpu"]), "spec.placement.useGpus: each rank of this CPU engine reserves a GPU"),
    ],
)
def test_a_surprising_spec_gets_a_note(spec: dict[str, Any], note: str) -> None:
    (problem,) = read_documents(source(spec))[1]
    assert note in str(problem)


@pytest.mark.parametrize(
    ("before", "change", "field", "when"),
    [
        (ROLE, {"replicas": 5}, "replicas", "now"),
        (ROLE, {"autoscale": {"minReplicas": 1, "maxReplicas": 2}}, "autoscale", "now"),
        (ROLE, {"placement": {"nodeSelector": {"a": "b"}}}, "placement.nodeSelector.a", "now"),
        (ROLE, role(restart={"attempts": 1}), "template.restart.attempts", "now"),
        (ROLE, role(standby=True), "template.standby", "now"),
        (ROLE, {"launchWaitSeconds": 60}, "launchWaitSeconds", "now"),
        (ROLE, role(env={"A": "b"}), "template.env.A", "rollout"),
        (ROLE, {"model": "other"}, "model", "rollout"),
        (role(tensorParallel=2), {"placement": {"hostsPerGroup": 2}}, "placement.hostsPerGroup", "rollout"),
        (PAIR, {"decode": role(maxRunning=9)}, "decode.template.maxRunning", "rollout"),
        (PAIR, {"decode": ROLE | {"spares": 1}}, "decode.spares", "now"),
    ],
)
def test_a_change_rolls_out_if_the_template_hash_changes(before: Any, change: Any, field: str, when: str) -> None:
    old = stored(before)
    new = stored(before | change)
    assert [(field_change.field, field_change.takes_effect) for field_change in changes(old, new)] == [(field, when)]
    assert (template_hash(old) != template_hash(new)) == (when == TakesEffect.ROLLOUT)


@pytest.mark.parametrize(("text", "size"), [("80GB", 80 * 10**9), ("79.5 GiB", 159 * 2**29), ("24000Mi", 24000 << 20)])
def test_gpu_model_and_memory_survive_a_round_trip(text, size):
    pool = stored(ROLE | {"placement": {"gpuModel": "H100", "minGpuMemory": text}})
    assert pool.roles["unified"].placement.min_gpu_memory == size
    assert stored(canonical(pool)["spec"]) == pool
    assert template_hash(pool) == template_hash(stored(ROLE))


@pytest.mark.parametrize("value", [80, "80", "-1GB", "lots"])
def test_min_gpu_memory_needs_a_unit(value):
    with pytest.raises(ConfigError, match="such as 80GB"):
        stored(ROLE | {"placement": {"minGpuMemory": value}})
