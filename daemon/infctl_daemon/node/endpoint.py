"""The endpoint record of a launch: what gateways need to know about it."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from infctl.store.records import EndpointRecord
from infctl.store.stamp import now_text
from infctl_daemon.node.context import Context
from infctl_daemon.node.launch import Launch
from infctl_daemon.node.learn import adapters_of


def record(context: Context, launch: Launch, generation: int, state: str) -> EndpointRecord:
    """As it is written now; the model is known once the launch was prepared."""
    model, spec = launch.model, launch.spec
    assert model is not None
    return EndpointRecord(
        group=spec.name,
        pool=spec.pool,
        node=context.node,
        generation=generation,
        launch=launch.name,
        url=launch.url_at(context.advertise),
        model=launch.pool.model,
        revision=model.published,
        legacy_revision=model.legacy,
        tokenizer=model.tokenizer,
        tokenizer_digest=model.tokenizer_digest,
        context_length=launch.token_limit or model.context_length,
        vocab_size=model.vocab_size,
        eos_ids=list(model.eos_ids),
        sampling_defaults={} if _plain_defaults(spec.engine_args) else model.sampling_defaults,
        max_running=spec.max_running,
        max_queued=spec.max_queued,
        role=spec.role,
        bootstrap_port=launch.bootstrap_port,
        state=state,
        deterministic=spec.deterministic and bool(launch.version),  # else nobody could say what continues it
        adapters=list(adapters_of(spec.engine_args)),
        engine_version=launch.version,
        reasoning_parser=launch.parsers.reasoning if launch.parsers else "",
        tool_call_parser=launch.parsers.calls if launch.parsers else "",
        read_api=context.read_api,
        published_at=now_text(),
        hang_seconds=spec.health.hang,
        rank_stopped=launch.rank_stopped,
        cache_salt=launch.engine.cache_salt if launch.engine else "",
    )


def _plain_defaults(engine_args: Sequence[str]) -> bool:
    """Whether the engine was told to ignore the model's own sampling parameters."""
    given = " ".join(engine_args).replace("=", " ").split()
    return ("--sampling-defaults", "openai") in pairwise(given)
