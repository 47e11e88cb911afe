"""What `infctl drill check` counts as passed, and what its report leaves out."""

import json

import pytest

from infctl.config.documents.drill import find
from infctl.domain.drill.outcome import Outcome
from infctl.domain.drill.parity import ENGINE_CHECK, Answer, compare
from infctl.domain.drill.verdict import Check, Observations, skipped_check
from infctl.store.records.cluster import GroupSpec, PoolSpec
from infctl.store.records.kv_store import KvStore
from infctl.view.doctor.host_report import HostCheckView
from infctl.view.drill.check_report import StepView, build_document, describe_setup
from infctl.view.models.resources import Metadata
from infctl.view.models.specs import kv_store_spec
from infctl.view.reports import check_steps as steps
from infctl.view.reports.kv_store import KvFolderView, KvStoreReportView, KvStoreStatusView
from infctl.view.state.snapshot import Snapshot

METADATA = Metadata(name="p", created_at=None)


def parity(*checks, stopped=""):
    facts = Observations(answers=(), hits=(), stopped=stopped)
    return Outcome(drill=find("parity"), seed=0, where="", began=0.0, seconds=1.0, facts=facts, checks=checks)


def test_the_report_keeps_flags_but_no_secret_prompt_or_answer():
    flags = ["--dtype", "float32", "--hf-token", "planted1", "--extra-config", '{"password": "planted2"}']
    group = GroupSpec(
        name="a",
        pool="p",
        node="n1",
        model_path="https://me:planted3@example.org/m",
        max_running=4,
        max_queued=4,
        engine_args=flags,
        env={"NOTE": "planted4"},
    )
    pool = PoolSpec(name="p", model="llama", canary_prompt="planted5")
    setup = describe_setup(Snapshot(pools={"p": pool}, groups={"a": group}), "p")
    answers = [Answer([1], [2], "stop", content=content) for content in ("planted6", "planted7")]
    differing = steps.judge_parity(parity(compare("question", *answers, {}, exact=False)))
    errors = ("cannot read planted-value", 'answered 400: {"messages": "planted8"}', "no answer at 10.1.2.3")
    failures = [StepView(name="kill", result="failed", message=error) for error in errors]
    text = json.dumps(build_document(METADATA, setup, [differing, *failures], ["planted-value"]))
    assert "planted" not in text and "10.1.2.3" not in text
    assert all(kept in text for kept in ("llama", "float32", "--hf-token", "NOTE", "parsed differently"))


@pytest.mark.parametrize(
    "flags",
    [
        ["--model-loader-extra-config", '{"token": "planted"}'],
        ['--hicache-storage-backend-extra-config={"account_key": "planted"}'],
        ["--watermark-key", "planted"],
        ["--lora-paths", "a=/adapters/a", "b=https://example.org/b?sig=planted"],
    ],
)
def test_the_report_hides_secrets_that_a_flag_is_not_named_after(flags):
    group = GroupSpec(
        name="a",
        pool="p",
        node="n1",
        model_path="https://example.org/m?X-Amz-Signature=planted",
        max_running=4,
        max_queued=4,
        engine_args=[*flags, "--enable-metrics", "--page-size=16", "--dtype", "float32"],
    )
    setup = describe_setup(Snapshot(pools={"p": PoolSpec(name="p", model="llama")}, groups={"a": group}), "p")
    text = json.dumps(build_document(METADATA, setup, [], []))
    assert "planted" not in text and "https://example.org/m" in text and flags[0].partition("=")[0] in text
    assert '"--enable-metrics", "--page-size=16", "--dtype", "float32"' in text


def test_parity_is_skipped_without_the_engine_and_a_move_is_judged_apart():
    without_engine = skipped_check(ENGINE_CHECK, "it takes the admin role")
    outcome = parity(without_engine, Check("question, whole", True, "equal"), Check("migration", False, "differs"))
    assert steps.judge_parity(outcome).result == "skipped"
    assert steps.judge_move(outcome, replicas=2).result == "failed"
    assert steps.judge_parity(parity(without_engine, Check("question", False, "differs"))).result == "failed"


@pytest.mark.parametrize(
    ("answers", "result"),
    [
        ({"driver": "unknown", "disk": "ok"}, "skipped"),
        ({"driver": "ok", "nvml": "unknown"}, "skipped"),
        ({"driver": "bad", "nvml": "unknown"}, "failed"),
        ({"driver": "ok", "nvml": "ok", "kernel-log": "unknown"}, "passed"),
    ],
)
def test_nvml_passes_only_if_it_answered(answers, result):
    findings = [
        HostCheckView(check=name, answer=answer, gpu=None, message="", hint=None) for name, answer in answers.items()
    ]
    assert steps.judge_nvml(findings, {}).result is result


def folder(blocks, corrupt=()):
    return KvFolderView(
        blocks=blocks, bytes=blocks, by_identity={}, writing=0, orphans=0, corrupt=list(corrupt), removed={}, freed=0
    )


@pytest.mark.parametrize(
    ("changes", "result"),
    [
        ({}, "passed"),
        ({"reused": False}, "skipped"),
        ({"contents": folder(0)}, "skipped"),
        ({"contents": None, "problem": "permission denied"}, "skipped"),
        ({"contents": folder(2, corrupt=["b1"])}, "failed"),
        ({"groups": {"a": None}}, "failed"),
        ({"warning": "the KV layout cannot be stored"}, "failed"),
    ],
)
def test_the_kv_store_passes_only_if_sound_blocks_were_loaded(changes, result):
    healthy = {"folder": "/kv", "groups": {"a": "identity"}, "contents": folder(2), "problem": None, "reused": True}
    report = KvStoreReportView(
        api_version="infctl/v1",
        metadata=METADATA,
        spec=kv_store_spec(KvStore(path="/kv")),
        status=KvStoreStatusView(**healthy | changes),
    )
    step = steps.judge_kv_store(report)
    assert step.result == result and bool(step.hint) == (result != "passed")
