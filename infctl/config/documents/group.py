"""The schema of a Group document: one engine instance with all its ranks, on one or more hosts.

Caps on running and queued requests are required, because an engine without them queues without limit. `group_rules`
checks the constraints between keys.
"""

from typing import Literal

from pydantic import Field

from infctl.config.validation.check import Name, Part
from infctl.config.validation.values import (
    AbsolutePath,
    EngineArg,
    Gpu,
    ImageName,
    Metadata,
    ModelPath,
    MountText,
    PlainText,
    Port,
    Seconds,
    Size,
    SomeSeconds,
)
from infctl.domain.engine.settings import DEFAULT_MAX_QUEUED


class HostPart(Part):
    """`gpus`: indexes or UUIDs in rank order; if empty, the engine uses the GPUs that it sees."""

    node: Name
    gpus: list[Gpu] = Field(default_factory=list)


class RestartPart(Part):
    first_delay_seconds: Seconds = 2.0
    max_delay_seconds: Seconds = 60.0
    attempts: int = Field(default=5, ge=0)
    interval_seconds: SomeSeconds = 600.0
    load_deadline_seconds: SomeSeconds = 900.0
    canary_deadline_seconds: SomeSeconds = 60.0
    retry_failed: bool = True


class DrainPart(Part):
    """Seconds from the start of a drain. SIGTERM is sent `killGraceSeconds` before the deadline, SIGKILL at it."""

    hand_over_seconds: Seconds = 120.0
    deadline_seconds: SomeSeconds = 900.0
    kill_grace_seconds: SomeSeconds = 30.0


class HealthPart(Part):
    """`hangSeconds`: how long a stall alone may last before the launch is ended."""

    hang_seconds: SomeSeconds = 300.0
    warmup: bool = True
    warmup_served: bool = False


class WorkerPart(Part):
    """What a group runs: the keys that a Group document and a pool's template share."""

    engine: Literal["sglang", "sim"] = "sglang"
    python: AbsolutePath = ""
    image: ImageName = ""
    mounts: list[MountText] = Field(default_factory=list)
    model_path: ModelPath
    tokenizer: AbsolutePath = ""
    revision: PlainText = ""
    tensor_parallel: Size = 1
    pipeline_parallel: Size = 1
    data_parallel: Size = 1
    expert_parallel: Size = 1
    max_running: int = Field(default=0, ge=0)  # 0: SGLang chooses
    max_queued: int = Field(default=DEFAULT_MAX_QUEUED, ge=0)
    context_length: int = Field(default=0, ge=0)
    deterministic: bool = False
    engine_plugin: bool = True
    standby: bool = False
    port: Port = 0
    engine_args: list[EngineArg] = Field(default_factory=list)
    env: dict[str, PlainText] = Field(default_factory=dict)
    restart: RestartPart = Field(default_factory=RestartPart)
    drain: DrainPart = Field(default_factory=DrainPart)
    health: HealthPart = Field(default_factory=HealthPart)


class GroupPart(WorkerPart):
    """One worker group. `node` is shorthand for a single host without pinned GPUs."""

    pool: Name
    node: Name | None = None
    hosts: list[HostPart] = Field(default_factory=list, max_length=64)
    role: Literal["unified", "prefill", "decode"] = "unified"


class GroupDocument(Part):
    api_version: Literal["infctl/v1"]
    kind: Literal["Group"]
    metadata: Metadata
    spec: GroupPart
