"""A pool with revisions, whose statuses the test writes in the controller's place."""

import shlex
from typing import Any

import pytest
from msgspec.structs import replace

from infctl.cli.entry import run
from infctl.domain.operations.planner.spec import RolloutPolicy
from infctl.store.codec import Record, decode, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import GroupSpec, PoolSpec, RoleSpec
from infctl.store.records.controller import Leader, PoolRevision, PoolStatus, RoleStatus, RolloutControl
from infctl.store.spec_hash import template_hash
from tests.cli.stored_specs import POOL, stored_kv

TEMPLATED = POOL.replace("m}", "m, replicas: 3, template: {engine: sim, modelPath: /m, maxRunning: 1, maxQueued: 8}}")


def version(running: int, **role: Any) -> PoolSpec:
    template = GroupSpec(name="", pool="", node="", engine="sim", model_path="/m", max_running=running, max_queued=8)
    roles = {"unified": RoleSpec(**{"replicas": 3, "template": template, **role})}
    return PoolSpec(name="p", model="m", roles=roles, rollout=RolloutPolicy(canary=1))


def revision(number: int, state: str = "complete") -> PoolRevision:
    pool = version(number)
    return PoolRevision(number=number, template_hash=template_hash(pool), roles=pool.roles, state=state)


class RolloutCluster:
    """A cluster of its own in the shared etcd, whose pool `p` has completed revisions 1 and 2."""

    def __init__(self, endpoint: str, name: str, capsys: pytest.CaptureFixture[str]) -> None:
        self.endpoint = endpoint
        self.keys = Keys(name)
        self._capsys = capsys
        self.put(self.keys.controller_leader, Leader(node="n1"))
        self.apply(version(2))
        self.report()

    def __call__(self, line: str) -> tuple[int, str, str]:
        code = run([*shlex.split(line), "--endpoints", self.endpoint, "--cluster", self.keys.cluster])
        return (code, *self._capsys.readouterr())

    def put(self, key: str, record: Record) -> None:
        stored_kv(self.endpoint, key, encode(record))

    def apply(self, pool: PoolSpec) -> None:
        self.put(self.keys.pool_spec("p"), pool)

    def report(self, state: str = "complete", *, ready: int = 3, groups: int = 3, **fields: Any) -> None:
        spec, control = (stored_kv(self.endpoint, key("p")) for key in (self.keys.pool_spec, self.keys.pool_rollout))
        assert spec is not None
        status = PoolStatus(
            pool="p",
            state=state,
            message=f"{ready} ready",
            spec_revision=spec.mod_revision,
            control_revision=control.mod_revision if control else 0,
            target=template_hash(self.spec),
            stable=revision(2).template_hash,
            roles={
                "unified": RoleStatus(
                    desired=self.spec.roles["unified"].replicas, groups=groups, ready=ready, updated=ready
                )
            },
            history=[revision(2), revision(1)],
        )
        self.put(self.keys.pool_status("p"), replace(status, **fields))

    def revert(self) -> None:
        self.apply(version(3))
        history = [revision(3, "reverted"), revision(2), revision(1)]
        self.report("reverted", message="p-3 crashed", target=revision(2).template_hash, history=history)

    @property
    def spec(self) -> PoolSpec:
        kv = stored_kv(self.endpoint, self.keys.pool_spec("p"))
        assert kv is not None
        return decode(PoolSpec, kv.value)

    @property
    def control(self) -> RolloutControl:
        kv = stored_kv(self.endpoint, self.keys.pool_rollout("p"))
        return decode(RolloutControl, kv.value) if kv else RolloutControl()
