"""Embedding and rerank engines, which one `/generate` kills (ADR 25).

An engine's task is the name of the only API that it serves, or "" if it generates text. Its endpoint has the task as
its role, so that no generation is routed to it.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any

from infctl.domain.engine.flags import value_of

EMBEDDINGS = "embeddings"
RERANK = "rerank"
TASK_PATHS = {EMBEDDINGS: "/v1/embeddings", RERANK: "/v1/rerank"}
_ARCHITECTURES = re.compile(
    "Embedding|SequenceClassification|MaskedLM|Contriever|(Reward|Bert|Roberta|Mistral|Qwen3|CLIP|Bidirectional)Model"
)


def has_embedding_architecture(config: Mapping[str, Any]) -> bool:
    """Predict from config.json whether SGLang will serve an embedding model even without `--is-embedding`."""
    return bool(_ARCHITECTURES.search(str(config.get("architectures"))))


def will_embed_or_rerank(model_path: str, engine_args: Sequence[str]) -> bool:
    """Predict from the command line. A reranker is known by its name, as its template may exist only in an image."""
    if value_of(engine_args, "--is-embedding") is not None:
        return True
    template = value_of(engine_args, "--chat-template") or ""
    return "rerank" in model_path.lower() or "rerank" in template.lower()


def read_task(model_info: Mapping[str, Any]) -> str:
    """Return the task of a running engine."""
    if model_info.get("is_generation", True):
        return ""
    return RERANK if "SequenceClassification" in str(model_info.get("architectures")) else EMBEDDINGS


def task_of(role: str) -> str:
    """Return the task of an endpoint with this role."""
    return role if role in TASK_PATHS else ""


def can_serve(engine_task: str, request_task: str) -> bool:
    """A text generator may be a reranker, as Qwen3-Reranker is. If it is none, SGLang refuses the request itself."""
    return engine_task == request_task or (not engine_task and request_task == RERANK)


def group_role(role: str) -> str:
    """Return the role in the spec of a group whose endpoint has this one."""
    return "unified" if role in TASK_PATHS else role


def make_probe(task: str, text: str) -> dict[str, Any]:
    """Return the body of a synthetic request."""
    if task == RERANK:
        return {"query": text, "documents": [text, "Water boils at 100 degrees.", "A cat sleeps.", "1, 2, 3"]}
    return {"input": text}
