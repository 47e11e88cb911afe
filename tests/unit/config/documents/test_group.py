"""Group and Pool documents: all errors in one pass, with line, key and hint; one canonical stored form."""

from typing import Any

import hypothesis.strategies as st
import pytest
import yaml
from hypothesis import given

from infctl.client.ops.diff import canonical, changes, unified
from infctl.client.ops.specs import to_specs
from infctl.config.documents.group import GroupPart
from infctl.config.documents.load import load_documents, read_documents
from infctl.domain.errors import ConfigError
from infctl.store.records.cluster import GroupSpec, Host, PoolSpec

UUIDS = [f"GPU-0000000{i}-0000-0000-0000-000000000000" for i in range(4)]

GROUP = {"pool": "p", "node": "n", "python": "/py", "modelPath": "/m", "maxRunning": 4, "maxQueued": 8}


def text(kind: str = "Group", name: str = "a", **spec: Any) -> str:
    """A document; a key that is None is left out."""
    base = {**(GROUP if kind == "Group" else {"model": "m"}), **spec}
    body = {k: v for k, v in base.items() if v is not None}
    return yaml.safe_dump({"apiVersion": "infctl/v1", "kind": kind, "metadata": {"name": name}, "spec": body})


def read(*texts: str) -> list[Any]:
    return list(to_specs(load_documents([("g.yaml", "---\n".join(texts))])))


def errors_of(*texts: str) -> list[str]:
    with pytest.raises(ConfigError) as caught:
        read(*texts)
    lines = [line.strip() for line in caught.value.message.splitlines()]
    errors = lines[1:] if len(lines) > 1 else lines
    return [line.split(": ", 1)[1] for line in errors]


def group(**spec: Any) -> GroupSpec:
    (record,) = read(text(**spec))
    assert isinstance(record, GroupSpec)
    return record


def pool(**spec: Any) -> PoolSpec:
    (record,) = read(text("Pool", **spec))
    assert isinstance(record, PoolSpec)
    return record


def test_all_group_errors_are_reported_with_lines() -> None:
    broken = """\
apiVersion: infctl/v1
kind: Group
metadata: {name: a}
spec:
  pool: p
  node: n
  hosts:
    - {node: n1, gpus: [0, 0, GPU-1]}
    - {node: n1}
    - {nod: n2}
  role: prefil
  engine: sglang
  modelPath: /m
  tensorParallel: 4
  expertParallel: 3
  dataParallel: 2
  maxRunning: 4
  deterministic: true
  port: 80
  engineArgs: [--speculative-algorithm, EAGLE, --tp, --ssl-keyfile-password=x]
  env:
    HF_TOKEN: hf_x
    CUDA_VISIBLE_DEVICES: "0"
  restart: {maxDelaySeconds: 700, firstDelaySeconds: 800}
  drain: {handOverSeconds: 870}
"""
    with pytest.raises(ConfigError) as caught:
        load_documents([("g.yaml", broken)])
    errors = [line.strip().removeprefix("g.yaml:") for line in caught.value.message.splitlines()]
    starts = [
        "4: spec.python: required with engine sglang (the interpreter of SGLang's own environment, or set image)",
        "6: spec.node: cannot be combined with hosts (node is shorthand for a single host: keep only one of the two)",
        "7: spec.hosts: 8 ranks do not spread evenly over 3 hosts",
        "8: spec.hosts[0].gpus: a GPU is given twice",
        "8: spec.hosts[0].gpus: indexes and UUIDs are mixed (prefer UUIDs: indexes shift when a GPU drops out)",
        "8: spec.hosts[0].gpus[2]: 'GPU-1' is neither an index nor a full UUID",
        "9: spec.hosts[1].node: node n1 is given twice (one entry for each host, with all its GPUs)",
        "10: spec.hosts[2].nod: unknown key (did you mean node?)",
        "10: spec.hosts[2].node: required, but missing",
        "11: spec.role: input should be 'unified', 'prefill' or 'decode', not 'prefil'",
        "15: spec.expertParallel: expertParallel (3) must divide tensorParallel (4)",
        "16: spec.dataParallel: the engine cannot spread replicas over several hosts (make each replica a group",
        "18: spec.deterministic: speculative decoding in engineArgs makes a replayed stream",
        "19: spec.port: must be 0 (chosen by the daemon) or from 1024 to 65235, not 80",
        "20: spec.engineArgs[2]: --tp (--tp-size) is set by infctl: use spec.tensorParallel",
        "20: spec.engineArgs[3]: --ssl-keyfile-password is set by infctl: use engineTls in node.yaml",
        "22: spec.env.HF_TOKEN: looks like a secret, and specs are stored and shown in plain text",
        "23: spec.env.CUDA_VISIBLE_DEVICES: use spec.hosts[].gpus",
        "24: spec.restart.firstDelaySeconds: firstDelaySeconds (800) must not exceed maxDelaySeconds (700)",
        "24: spec.restart.maxDelaySeconds: maxDelaySeconds (700) must be shorter than intervalSeconds (600)",
        "25: spec.drain.handOverSeconds: handOverSeconds (870) must come before SIGTERM at 870 s",
    ]
    for start in starts:
        assert any(line.startswith(start) for line in errors), (start, errors)
    # two more: no GPUs on the other hosts, where they are named on the first
    assert len(errors) == len(starts) + 2 + 1, errors


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ({"node": None}, "spec.node: required, but missing (or hosts, a list of nodes with their GPUs)"),
        ({"node": None, "hosts": []}, "spec.node: required, but missing (or hosts, a list of nodes with their GPUs)"),
        ({"hosts": [{"node": "n1", "gpus": [0]}], "node": None, "tensorParallel": 2},
         "spec.hosts[0].gpus: GPUs: 1, ranks here: 2 (one GPU for each rank)"),
        ({"dataParallel": 2, "maxRunning": 5},
         "spec.maxRunning: maxRunning (5) must be a multiple of dataParallel (2) (each replica gets its share)"),
        ({"engine": "sim", "role": "decode", "dataParallel": 2},
         "spec.dataParallel: a prefill or decode group must have one replica (make each replica a group of its own)"),
        ({"engine": "sim", "dataParallel": 2}, "spec.dataParallel: the simulated engine has one replica only"),
        ({"drain": {"deadlineSeconds": 20}},
         "spec.drain.killGraceSeconds: killGraceSeconds (30) must be shorter than deadlineSeconds (20) "
         "(SIGTERM comes that long before the deadline, SIGKILL at it)"),
        ({"drain": {"deadlineSeconds": 140}},
         "spec.drain.handOverSeconds: handOverSeconds (120) must come before SIGTERM at 110 s "
         "(that is deadlineSeconds - killGraceSeconds)"),
        ({"drain": {"killGraceSeconds": 0}}, "spec.drain.killGraceSeconds: input should be greater than 0, not 0"),
        ({"restart": {"loadDeadlineSeconds": 0}},
         "spec.restart.loadDeadlineSeconds: input should be greater than 0, not 0"),
        ({"port": 65400}, "spec.port: must be 0 (chosen by the daemon) or from 1024 to 65235, not 65400: "
                          "the group uses 300 consecutive ports"),
        ({"engineArgs": ["--x\0"]}, "spec.engineArgs[0]: contains a NUL character"),
        ({"env": {"A": "\0"}}, "spec.env.A: contains a NUL character"),
        ({"env": {"A=B": "x"}}, "spec.env.A=B: not a valid environment variable name"),
        ({"tensorParallel": 0}, "spec.tensorParallel: input should be greater than or equal to 1, not 0"),
    ],
)  # fmt: skip
def test_invalid_group_is_refused(spec: dict[str, Any], message: str) -> None:
    assert errors_of(text(**spec)) == [message]


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ({"model": "a:b"}, "spec.model: 'a:b' must not contain ':', which the engine reads as base:adapter"),
        ({"budgets": {"disruptions": -1}},
         "spec.budgets.disruptions: input should be greater than or equal to 0, not -1"),
        ({"budgets": {"disruption": 1}}, "spec.budgets.disruption: unknown key (did you mean disruptions?)"),
        ({"canary": {"answer": [1, 2], "tokens": 3}}, "spec.canary.answer: has 2 token ids, but the canary requests 3 "
                                                      "(omit tokens, or make the two agree)"),
        ({"canary": {"revision": "r1"}}, "spec.canary.revision: has no effect without an answer "
                                         "(set canary.answer, or remove canary.revision)"),
        ({"canary": {"answer": [-1]}}, "spec.canary.answer[0]: input should be greater than or equal to 0, not -1"),
    ],
)  # fmt: skip
def test_invalid_pool_is_refused(spec: dict[str, Any], message: str) -> None:
    assert errors_of(text("Pool", **spec)) == [message]


def test_defaults_of_documents_are_those_of_the_records() -> None:
    bare = GroupSpec(name="a", pool="p", node="n", python="/py", model_path="/m", max_running=4, max_queued=8)
    assert group() == bare
    assert pool() == PoolSpec(name="a", model="m", canary_prompt="")


def test_single_host_is_normalised() -> None:
    assert group() == group(node=None, hosts=[{"node": "n"}])
    assert group().placement == (Host(node="n"),)
    pinned = group(node=None, hosts=[{"node": "n", "gpus": [3]}])
    assert (pinned.node, pinned.placement) == ("n", (Host(node="n", gpus=["3"]),))


def test_a_group_in_full() -> None:
    hosts = [{"node": "n1", "gpus": UUIDS[:2]}, {"node": "n2", "gpus": UUIDS[2:]}]
    drain = {"handOverSeconds": 5, "deadlineSeconds": 60, "killGraceSeconds": 10}
    sizes = {"tensorParallel": 2, "pipelineParallel": 2, "expertParallel": 2}
    record = group(node=None, hosts=hosts, revision="r1", drain=drain, **sizes)
    assert (record.node, record.ranks, record.ep, group(role="decode").role) == ("n1", 4, 2, "decode")
    assert [h.gpus for h in record.hosts] == [UUIDS[:2], UUIDS[2:]]
    assert (record.drain.hand_over, record.drain.sigterm, record.drain.deadline) == (5.0, 50.0, 60.0)


def test_a_pool_in_full() -> None:
    canary = {"answer": [5, 6], "revision": "r"}
    record = pool(minReady=2, budgets={"disruptions": 0, "recoveryTokens": 9}, canary=canary)
    assert (record.disruptions, record.recovery_tokens, record.min_ready) == (0, 9, 2)
    assert (record.canary_tokens, record.canary_answer, record.canary_revision) == (2, [5, 6], "r")


def test_fixed_ports_of_one_node_keep_their_distance() -> None:
    assert errors_of(text(port=12000), text(name="b", port=12299)) == [
        "spec.port: 12299 is less than 300 from 12000 of group a on the same node "
        "(or set port 0 to let the daemon choose)"
    ]
    read(text(port=12000), text(name="b", port=12300), text(name="c", port=12000, node="other"))


def test_notes_say_what_may_surprise() -> None:
    texts = [
        text("Pool", name="p", budgets={"recoveryTokens": 1000}),
        text(role="prefill", node=None, hosts=[{"node": "n", "gpus": [0]}]),
        text(name="b", contextLength=500, node=None, hosts=[{"node": "n", "gpus": [0]}]),
    ]
    _, notes = read_documents([("g.yaml", "---\n".join(texts))])
    assert [str(note).split(": ", 1)[1] for note in notes] == [
        "spec.maxQueued: SGLang ignores the queue cap of a prefill worker (only gateways enforce it)",
        "spec.hosts[0].gpus: GPU 0 of n is used by group a too (both must fit in its memory)",
        "spec.budgets.recoveryTokens: 1000 is less than the 2000 tokens that group b may hold (maxRunning x "
        "contextLength) (after a fault some of its streams would wait)",
    ]


FULL = [
    {},
    {"node": None, "hosts": [{"node": "n", "gpus": [1]}]},
    {"env": {"A": "1"}, "engineArgs": ["--sleep-on-idle", "-1"], "contextLength": 9, "deterministic": True},
    {"tensorParallel": 2, "node": None, "hosts": [{"node": "n"}, {"node": "m"}], "restart": {"attempts": 0}},
]


@pytest.mark.parametrize("spec", FULL)
def test_canonical_group_round_trips(spec: dict[str, Any]) -> None:
    record = group(**spec)
    assert read(yaml.safe_dump(canonical(record))) == [record]
    assert changes(record, record) == ()
    assert unified(record, record) == []


def test_canonical_pool_round_trips() -> None:
    record = pool(canary={"prompt": "Grüße", "answer": [1]}, budgets={"recoveryTokens": 7})
    assert read(yaml.safe_dump(canonical(record))) == [record]


def test_pinning_gpus_is_not_a_move() -> None:
    field_changes = changes(group(), group(node=None, hosts=[{"node": "n", "gpus": [0]}]))
    assert [(c.field, c.before, str(c.takes_effect)) for c in field_changes] == [
        ("hosts", None, "next-launch"),
        ("node", "n", "next-launch"),
    ]


KEYS = [info.alias or name for name, info in GroupPart.model_fields.items()] + ["budgets", "canary", "model"]
PLAIN = st.none() | st.booleans() | st.integers(-5, 1000) | st.floats(allow_nan=False) | st.sampled_from(
    ["", "n", "GPU-1", "--tp", "sim", "prefill", "HF_TOKEN", "answer", "node", "gpus", "killGraceSeconds"]
)  # fmt: skip
ANY = st.recursive(PLAIN, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(
    st.sampled_from(["node", "gpus", "answer", "tokens", "maxDelaySeconds", "deadlineSeconds", "A"]), inner, max_size=3
), max_leaves=8)  # fmt: skip


@given(kind=st.sampled_from(["Group", "Pool"]), spec=st.dictionaries(st.sampled_from(KEYS), ANY, max_size=12) | ANY)
def test_any_document_is_refused_or_round_trips(kind: str, spec: Any) -> None:
    base = GROUP if kind == "Group" else {"model": "m"}
    full = {**base, **spec} if isinstance(spec, dict) else spec
    body = {"apiVersion": "infctl/v1", "kind": kind, "metadata": {"name": "a"}, "spec": full}
    try:
        (record,) = read(yaml.safe_dump(body))
    except ConfigError as error:
        assert "spec" in error.message
        return
    assert read(yaml.safe_dump(canonical(record))) == [record]
