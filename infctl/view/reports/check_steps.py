"""Turns the results of the existing checks and drills into the steps of `infctl drill check`.

Invariant: a step passes only if the check that it is named after has run.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

from infctl.domain.drill.outcome import Outcome
from infctl.domain.drill.parity import ENGINE_CHECK, MIGRATION
from infctl.domain.drill.verdict import Check
from infctl.view.doctor import cluster_report
from infctl.view.doctor.host_report import HostCheckView
from infctl.view.drill.check_report import Result, StepCheckView, StepView, summarize
from infctl.view.humanize import size, some_of
from infctl.view.reports.kv_store import KvStoreReportView

DOCTOR = "doctor"
NVML = "nvml"
PARITY = "parity"
MOVE = "move"
THROUGHPUT = "throughput"
KILL = "kill"
KV_STORE = "kv-store"
STEPS = (DOCTOR, NVML, PARITY, MOVE, THROUGHPUT, KILL, KV_STORE)

_REACH_ENGINE = "run this as an admin, on a host that reaches the engines, for a pool without pairs"
_DOCTOR_RESULTS: dict[str, Result] = {"ok": "passed", "warn": "warning", "unknown": "skipped", "bad": "failed"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Throughput:
    """The tokens a second of each round. `engine_problem` says why the engine has none."""

    group: str
    streams: int
    tokens: int
    gateway_rates: Sequence[float]
    engine_rates: Sequence[float]
    engine_problem: str

    @property
    def stream_rate(self) -> float:
        """The tokens a second of one stream through the gateway."""
        return median(self.gateway_rates) / self.streams


def skip(name: str, reason: str, hint: str, checks: Sequence[StepCheckView] = ()) -> StepView:
    return StepView(name=name, result="skipped", message=reason, hint=hint or None, checks=list(checks))


def _judge(name: str, checks: list[StepCheckView], hint: str, message: str = "", readings: Any = None) -> StepView:
    """Pass the step unless one of its checks failed. The `hint` is for that case."""
    has_failed = any(check.result == "failed" for check in checks)
    counts = f"checks: {summarize(check.result for check in checks)}"
    return StepView(
        name=name,
        result="failed" if has_failed else "passed",
        message=f"{message}; {counts}" if message else counts,
        hint=hint if has_failed else None,
        checks=checks,
        readings=readings,
    )


def judge_doctor(findings: Sequence[cluster_report.Check]) -> StepView:
    checks = [
        StepCheckView(name=finding.check, result=_DOCTOR_RESULTS[finding.answer], seen=finding.message)
        for finding in findings
    ]
    return _judge(DOCTOR, checks, "infctl doctor says what to do")


def judge_nvml(findings: Sequence[HostCheckView], raw: dict[str, Any]) -> StepView:
    checks = [
        StepCheckView(
            name=f"{finding.check} ({finding.gpu})" if finding.gpu else finding.check,
            result=_DOCTOR_RESULTS[finding.answer],
            seen=finding.message,
        )
        for finding in findings
    ]
    has_failed = any(finding.answer == "bad" for finding in findings)
    by_name = {finding.check: finding for finding in findings}
    nvml = by_name.get("nvml") or by_name.get("driver")
    if nvml is not None and nvml.answer == "unknown" and not has_failed:
        return skip(NVML, nvml.message, nvml.hint or "run this on a host with NVIDIA GPUs and their driver")
    host = {name: value for name, value in raw.get("host", {}).items() if name != "cuda_visible_devices"}
    readings = {"host": host, "nvml": raw.get("nvml"), "kernel_log": raw.get("kernel_log")}
    return _judge(NVML, checks, "infctl node doctor says what to do", nvml.message if nvml else "", readings)


def _result_of(check: Check) -> Result:
    if check.skipped:
        return "skipped"
    return "passed" if check.holds else "failed"


def judge_parity(outcome: Outcome) -> StepView:
    """The details of its checks are left out, because they quote answers."""
    checks = [
        StepCheckView(name=check.name, result=_result_of(check), seen=check.seen)
        for check in outcome.checks
        if check.name != MIGRATION.name
    ]
    if outcome.interrupted:
        return StepView(name=PARITY, result="stopped", message=outcome.facts.stopped)
    step = _judge(PARITY, checks, "infctl drill report parity shows where the answers differ")
    comparison = next((check for check in checks if check.name == ENGINE_CHECK), None)
    if step.result == "passed" and comparison is not None and comparison.result == "skipped":
        return skip(PARITY, comparison.seen, _REACH_ENGINE, checks)
    return step


def judge_move(parity: Outcome, replicas: int) -> StepView:
    """The move is the last chat of the parity drill."""
    migration = next((check for check in parity.checks if check.name == MIGRATION.name), None)
    if migration is None:
        return StepView(name=MOVE, result="stopped", message="the parity drill ended before its move")
    hint = "infctl drill run parity tries it again"
    if replicas < 2:
        hint = "serve the model with --replicas 2"
    result = _result_of(migration)
    return StepView(name=MOVE, result=result, message=migration.seen, hint=None if result == "passed" else hint)


def judge_throughput(throughput: Throughput) -> StepView:
    gateway_rate = median(throughput.gateway_rates)
    through_gateway = f"{gateway_rate:,.0f} tokens/s through the gateway"
    if throughput.engine_problem:
        return skip(THROUGHPUT, f"{throughput.engine_problem}; {through_gateway}", _REACH_ENGINE)
    engine_rate = median(throughput.engine_rates)
    message = f"{through_gateway}, {engine_rate:,.0f} from the bare engine ({gateway_rate / engine_rate:.0%})"
    readings = {
        "group": throughput.group,
        "streams": throughput.streams,
        "tokensEach": throughput.tokens,
        "gatewayTokensPerSecond": [round(rate, 1) for rate in throughput.gateway_rates],
        "engineTokensPerSecond": [round(rate, 1) for rate in throughput.engine_rates],
    }
    return StepView(name=THROUGHPUT, result="measured", message=message, readings=readings)


def judge_kill(outcome: Outcome) -> StepView:
    facts = outcome.facts
    if outcome.interrupted:
        hint = "the killed group restarts by itself; infctl get groups" if facts.hits else None
        return StepView(name=KILL, result="stopped", message=facts.stopped, hint=hint)
    checks = [
        StepCheckView(name=check.name, result=_result_of(check), seen=check.seen, detail=list(check.detail))
        for check in outcome.checks
    ]
    message = ""
    if facts.ready_after is not None:
        pause = max((answer.pause for answer in facts.answers), default=0.0)
        message = f"longest pause {pause:.1f} s, ready again after {facts.ready_after:.0f} s"
    return _judge(KILL, checks, f"infctl drill report {outcome.drill.name}; infctl doctor", message)


def judge_kv_store(report: KvStoreReportView) -> StepView:
    """Judge what `infctl kv verify` shows."""
    status = report.status
    contents = status.contents
    problems = [status.warning] if status.warning else []
    if unused := [f"group/{group}" for group, identity in status.groups.items() if not identity]:
        problems.append(f"not used by {some_of(unused)}")
    if contents is not None and contents.corrupt:
        problems.append(f"{len(contents.corrupt)} of {contents.blocks} blocks are corrupt")
    if problems:
        hint = status.hint or f"infctl kv verify {report.metadata.name}"
        return StepView(name=KV_STORE, result="failed", message="; ".join(problems), hint=hint)
    if contents is None:
        return skip(KV_STORE, status.problem or "", "run this on a host of the pool, as root or the engines' user")
    if not contents.blocks:
        return skip(KV_STORE, "the store has no blocks", "let the kill run, or send a prompt of 256 tokens or more")
    verified = f"the checksums of {contents.blocks} blocks ({size(contents.bytes)}) match"
    if not status.reused:
        hint = "send one prompt of 256 tokens or more to two groups, with the header x-infctl-group"
        return skip(KV_STORE, f"{verified}, but no engine is known to have loaded one", hint)
    return StepView(name=KV_STORE, result="passed", message=f"{verified}, and engines have loaded from the store")
