"""Runs the steps of `infctl drill check` on one pool, and keeps its report on disk.

Invariants: a step that fails or cannot run does not stop the next. The report is written before the first step and
after each, so however the command ends, the file has what was found until then.
"""

import asyncio
import json
import os
import traceback
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from infctl.client.diagnose.cluster_doctor import examine_cluster
from infctl.client.diagnose.host_doctor import DoctorOptions, examine
from infctl.client.drill import history
from infctl.client.drill.crowd import MIN_FLOWING_STREAMS
from infctl.client.drill.parity import ParityRun
from infctl.client.drill.permission import allow_drills
from infctl.client.drill.run import DrillRun, find_exhausted_budget
from infctl.client.drill.servers import GatewayFailed, list_chat_endpoints
from infctl.client.drill.target import DrillTarget
from infctl.client.drill.throughput import measure_throughput
from infctl.client.local.processes import boot_id
from infctl.client.ops import kv_store
from infctl.client.ops.policy import read_policy
from infctl.client.state.read import read_prefixes
from infctl.config.documents.drill import find
from infctl.config.replace_file import replace_file
from infctl.domain.drill.model import Drill, for_live, for_real_model
from infctl.domain.drill.outcome import Outcome
from infctl.domain.drill.plan import PlanRefusal
from infctl.domain.errors import ConfigError, Conflict, InfctlError
from infctl.store.stamp import now_text
from infctl.view.doctor.host_report import HostCheckView
from infctl.view.drill.check_report import StepView, build_document, describe_setup, list_nodes
from infctl.view.drill.report import report as build_drill_report
from infctl.view.models.resources import Metadata
from infctl.view.redact import is_secret
from infctl.view.reports import check_steps as steps
from infctl.view.state.snapshot import Snapshot


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckPlan:
    """What the user has agreed to. `snapshot` is the cluster at that time, and `path` the report's file."""

    snapshot: Snapshot
    kill: Drill | PlanRefusal
    path: Path
    nvml_library: str


async def choose_kill(target: DrillTarget, snapshot: Snapshot, *, force: bool) -> Drill | PlanRefusal:
    """Return the kill that suits the pool, or why there is none. Raises StoreError."""
    try:
        endpoints = await list_chat_endpoints(target)
    except Conflict as error:
        return PlanRefusal(error.message, error.hint)
    if sum(endpoint.max_running for endpoint in endpoints) < MIN_FLOWING_STREAMS:
        return PlanRefusal(f"the pool cannot run {MIN_FLOWING_STREAMS} streams at once", "raise --max-running-requests")
    replicas = len(endpoints)
    groups = sum(spec.pool == target.pool for spec in snapshot.groups.values())
    if replicas == 1 and groups > 1:
        return PlanRefusal("no other group is ready to take over the streams", "infctl get groups")
    if replicas == 1 and not snapshot.pools[target.pool].launch_wait:
        hint = "add a replica, or set the pool's launchWaitSeconds"
        return PlanRefusal("the pool has one replica, and its requests do not wait for a restart", hint)
    if not force and not (await read_policy(target.store, target.keys)).policy.drills.enabled:
        return PlanRefusal("the cluster's policy does not allow drills", "pass --force to allow this one")
    if not force and (objective := await find_exhausted_budget(target)):
        return PlanRefusal(f"the error budget of {objective} is exhausted", "pass --force to kill anyway")
    return find("kill-rank" if replicas > 1 else "kill-only-replica")


class CheckRun:
    """`on_progress` receives progress messages, and `on_step` each step once it is in the report."""

    def __init__(
        self,
        plan: CheckPlan,
        target: DrillTarget,
        on_progress: Callable[[str], None],
        on_step: Callable[[StepView], None],
    ) -> None:
        self._plan = plan
        self._target = target
        self._on_progress = on_progress
        self._on_step = on_step
        self._metadata = Metadata(name=target.pool, created_at=now_text())
        self._setup = describe_setup(plan.snapshot, target.pool)
        self._secrets = _list_secrets(plan.snapshot)
        self._parity: Outcome | None = None
        self._stream_rate: float | None = None
        self.steps = {
            name: StepView(name=name, result="stopped", message="the run ended before this step did")
            for name in steps.STEPS
        }

    async def play(self) -> None:
        """Run every step. Raises CancelledError after a signal."""
        task = asyncio.current_task()
        assert task is not None
        runners: dict[str, Callable[[], Awaitable[StepView]]] = {
            steps.DOCTOR: self._check_cluster,
            steps.NVML: self._check_nvml,
            steps.PARITY: self._check_parity,
            steps.MOVE: self._check_move,
            steps.THROUGHPUT: self._measure_throughput,
            steps.KILL: self._check_kill,
            steps.KV_STORE: self._check_kv_store,  # last, because the kill makes engines write and load blocks
        }
        for name, runner in runners.items():
            self.steps[name] = await _run_step(name, runner)
            with suppress(ConfigError):  # the disk may have room later; the caller writes it once more at the end
                self.write_report()
            self._on_step(self.steps[name])
            if task.cancelling():  # a drill turns its cancellation into an outcome
                raise asyncio.CancelledError

    def write_report(self) -> None:
        """Raises ConfigError."""
        document = build_document(self._metadata, self._setup, list(self.steps.values()), self._secrets)
        replace_file(self._plan.path, json.dumps(document, indent=2) + "\n")

    def _save_drill(self, outcome: Outcome) -> None:
        try:
            history.save(build_drill_report(outcome))
        except ConfigError as error:  # a full disk says nothing about the model
            self._on_progress(f"infctl drill report will not have this run: {error.message}")

    async def _check_cluster(self) -> StepView:
        return steps.judge_doctor((await examine_cluster(self._target.connection)).checks)

    async def _check_nvml(self) -> StepView:
        snapshot = self._plan.snapshot
        nodes = list_nodes(snapshot, self._target.pool)
        boot_ids = {lease.boot_id for node, lease in snapshot.node_leases.items() if node in nodes}
        if boot_id() not in boot_ids:
            return steps.skip(steps.NVML, "no group of the pool runs on this host", "run this on a host of the pool")
        report = await examine(DoctorOptions(library=self._plan.nvml_library))
        findings = msgspec.convert(report.checks, list[HostCheckView], from_attributes=True)
        return steps.judge_nvml(findings, report.raw)

    async def _check_parity(self) -> StepView:
        self._on_progress("comparing chats")
        self._parity = await ParityRun(find("parity"), self._target, self._on_progress).play()
        self._save_drill(self._parity)
        return steps.judge_parity(self._parity)

    async def _check_move(self) -> StepView:
        if self._parity is None:
            hint = self.steps[steps.PARITY].hint or ""
            return steps.skip(steps.MOVE, "it is part of the parity drill, which did not run", hint)
        return steps.judge_move(self._parity, len(await list_chat_endpoints(self._target)))

    async def _measure_throughput(self) -> StepView:
        self._on_progress("measuring throughput")
        throughput = await measure_throughput(self._target)
        self._stream_rate = throughput.stream_rate
        return steps.judge_throughput(throughput)

    async def _check_kill(self) -> StepView:
        target = self._target
        kill = self._plan.kill
        if isinstance(kill, PlanRefusal):
            return steps.skip(steps.KILL, kill.why, kill.hint)
        drill = for_real_model(
            for_live(kill, exact=target.exact),
            stream_rate=self._stream_rate,
            context_length=min(endpoint.context_length for endpoint in await list_chat_endpoints(target)),
            has_kv_store=self._plan.snapshot.pools[target.pool].kv_store is not None,
        )
        self._on_progress(f"drill {drill.name}: {drill.title}")
        async with allow_drills(target):
            outcome = await DrillRun(drill, target, self._on_progress).play()
            self._save_drill(outcome)
        return steps.judge_kill(outcome)

    async def _check_kv_store(self) -> StepView:
        target = self._target
        store = self._plan.snapshot.pools[target.pool].kv_store
        if store is None:
            hint = "serve the model with --kv-in-memory, or set the pool's kvStore"
            return steps.skip(steps.KV_STORE, "the pool has no KV store", hint)
        self._on_progress("verifying the KV store")
        snapshot = await read_prefixes(target.store, target.keys, kv_store.PREFIXES)
        timeout = kv_store.VERIFY_SECONDS
        report = await kv_store.examine(snapshot, target.keys.cluster, target.pool, store, timeout, verify=True)
        return steps.judge_kv_store(report)


async def _run_step(name: str, runner: Callable[[], Awaitable[StepView]]) -> StepView:
    """A refusal skips the step, and any other error fails it."""
    try:
        return await runner()
    except InfctlError as error:
        if isinstance(error, Conflict) and not isinstance(error, GatewayFailed):
            return steps.skip(name, error.message, error.hint)
        return StepView(name=name, result="failed", message=error.message, hint=error.hint or "infctl doctor")
    except Exception as error:  # a bug that new hardware brings out belongs in the report
        place = traceback.extract_tb(error.__traceback__)[-1]
        message = f"internal error: {type(error).__name__} in {Path(place.filename).name}, line {place.lineno}"
        return StepView(name=name, result="failed", message=message, hint="report this as a bug in infctl")


def _list_secrets(snapshot: Snapshot) -> list[str]:
    """Return the values that a message might quote: the engines' variables, and the secret ones of this command."""
    secrets = [value for name, value in os.environ.items() if is_secret(name)]
    return secrets + [value for spec in snapshot.groups.values() for value in spec.env.values()]
