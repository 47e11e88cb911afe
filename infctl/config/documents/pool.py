"""The schema of a Pool document: the model name, routing policy, disruption and recovery budgets, canary and replicas.

A configured canary answer must have exactly as many tokens as the canary requests.
"""

from typing import Annotated, Any, Literal

from pydantic import Field

from infctl.config.documents.replica_rules import replica_problems
from infctl.config.documents.replicas import RolePart, RolloutPart
from infctl.config.validation.check import Part
from infctl.config.validation.values import AbsolutePath, Metadata, PlainText, ServedModel
from infctl.config.validation.yaml_source import Document, Problem
from infctl.domain.model import KV_MEMORY_PATH
from infctl.domain.routing.cache.turns import CACHE_WAIT_SECONDS

_DEFAULT_CANARY_TOKENS = 8
_CANARY_PATH = ("spec", "canary")


class CanaryPart(Part):
    """The test prompt that every launch must answer correctly; `answer` optionally gives the expected token ids."""

    prompt: PlainText = ""  # `apply` chooses the default
    tokens: int | None = Field(default=None, ge=1, le=64)
    answer: list[Annotated[int, Field(ge=0)]] = Field(default_factory=list, max_length=64)
    revision: str = ""

    @property
    def token_count(self) -> int:
        return self.tokens or len(self.answer) or _DEFAULT_CANARY_TOKENS


class BudgetsPart(Part):
    """Limits on concurrent voluntary disruptions and on recovery work."""

    disruptions: int = Field(default=1, ge=0)
    recovery_tokens: int = Field(default=0, ge=0)


class KvStorePart(Part):
    """The folder in which the pool's groups share KV, its limits, and how long a read may take."""

    path: Annotated[AbsolutePath, Field(min_length=1, max_length=1024)]
    size_mib: int = Field(default=51_200, ge=0, le=2**40)
    max_age_seconds: float = Field(default=86_400.0, ge=1)
    timeout_seconds: float = Field(default=1.0, gt=0, le=60)


class PoolPart(RolePart):
    model: ServedModel
    aliases: list[ServedModel] = Field(default_factory=list, max_length=64)
    min_ready: int = Field(default=1, ge=0)
    routing: Literal["cache-aware", "least-loaded"] = "cache-aware"
    seed_requests: bool = False
    launch_wait_seconds: float = Field(default=0.0, ge=0, le=86_400)
    cache_wait_seconds: float = Field(default=CACHE_WAIT_SECONDS, ge=0, le=3600)
    kv_store: KvStorePart | None = None
    budgets: BudgetsPart = Field(default_factory=BudgetsPart)
    canary: CanaryPart = Field(default_factory=CanaryPart)
    prefill: RolePart | None = None
    decode: RolePart | None = None
    rollout: RolloutPart = Field(default_factory=RolloutPart)

    @property
    def roles(self) -> dict[str, RolePart]:
        """The roles that have a template."""
        roles = {"unified": self, "prefill": self.prefill, "decode": self.decode}
        return {name: role for name, role in roles.items() if role and role.template}


class PoolDocument(Part):
    api_version: Literal["infctl/v1"]
    kind: Literal["Pool"]
    metadata: Metadata
    spec: PoolPart


def pool_problems(document: Document) -> list[Problem]:
    """Check the constraints between a pool's keys, even if other keys are invalid."""
    return [*_canary_problems(document), *_kv_store_problems(document), *replica_problems(document)]


def _kv_store_problems(document: Document) -> list[Problem]:
    match document.data:
        case {"spec": {"kvStore": {"sizeMib": 0, "path": str(path)}}} if path != KV_MEMORY_PATH:
            hint = f"give a size, or set path to {KV_MEMORY_PATH}"
            return [
                document.problem(("spec", "kvStore", "sizeMib"), "is 0, which only a store in memory may have", hint)
            ]
    return []


def _canary_problems(document: Document) -> list[Problem]:
    data: Any = document.data
    for key in _CANARY_PATH:
        data = data.get(key) if isinstance(data, dict) else None
    if not isinstance(data, dict):
        return []
    answer = data.get("answer")
    tokens = data.get("tokens")
    problems = []
    if isinstance(answer, list) and answer and isinstance(tokens, int) and len(answer) != tokens:
        message = f"has {len(answer)} token ids, but the canary requests {tokens}"
        problems.append(document.problem((*_CANARY_PATH, "answer"), message, "omit tokens, or make the two agree"))
    if data.get("revision") and not answer:
        problems.append(document.problem((*_CANARY_PATH, "revision"), "has no effect without an answer",
                                      "set canary.answer, or remove canary.revision"))  # fmt: skip
    return problems
