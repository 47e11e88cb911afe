"""The endpoint record of a launch: what gateways need to know of it, from its specification and its model's files."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from itertools import pairwise

import msgspec

from infctl.domain.engine_flags import value_of, values_of
from infctl.domain.errors import NotReady, Rejected
from infctl.store.records import EndpointRecord
from infctl.store.stamp import now_text
from infctl_daemon.engine.probe import Parsers
from infctl_daemon.node.context import Context
from infctl_daemon.node.launch import Launch

PATIENT = 6  # questions of half a second each
ASK_AGAIN = 0.1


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
        revision=model.revision,
        tokenizer=model.tokenizer,
        tokenizer_digest=model.tokenizer_digest,
        context_length=model.context_length,
        vocab_size=model.vocab_size,
        eos_ids=list(model.eos_ids),
        sampling_defaults={} if _plain_defaults(spec.engine_args) else model.sampling_defaults,
        max_running=spec.max_running,
        max_queued=spec.max_queued,
        role=spec.role,
        bootstrap_port=launch.bootstrap_port,
        state=state,
        deterministic=spec.deterministic and bool(launch.version),  # else nobody could say what continues it
        adapters=adapters_of(spec.engine_args),
        engine_version=launch.version,
        reasoning_parser=launch.parsers.reasoning if launch.parsers else "",
        tool_call_parser=launch.parsers.calls if launch.parsers else "",
        read_api=context.read_api,
        published_at=now_text(),
        hang_seconds=spec.health.hang,
    )


async def learn_parsers(launch: Launch) -> None:
    """What the engine was told; where that is `auto`, what it made of it. Until it says so its answers are text."""
    given = [value_of(launch.spec.engine_args, flag) or "" for flag in ("--reasoning-parser", "--tool-call-parser")]
    if "auto" not in given:
        launch.parsers = Parsers(*given)
    elif launch.engine is not None:
        with contextlib.suppress(NotReady, Rejected):
            launch.parsers = await launch.engine.parsers()


async def learn_version(launch: Launch) -> None:
    """What `exact` streams must find again; an engine that is only busy is given time to say it."""
    for _ in range(PATIENT if launch.spec.deterministic else 1):
        if launch.engine is None:
            return
        try:
            launch.version = await launch.engine.version()
            return
        except NotReady:
            await asyncio.sleep(ASK_AGAIN)


def adapters_of(engine_args: Sequence[str]) -> list[str]:
    """Names of the LoRA adapters in `--lora-paths`: `name=path`, a path that is the name, or a JSON object."""
    names: list[str] = []
    for given in values_of(engine_args, "--lora-paths"):
        name = given.split("=", 1)[0]
        if given.startswith("{"):
            with contextlib.suppress(msgspec.MsgspecError):
                name = msgspec.json.decode(given, type=_Adapter).lora_name
        names.append(name)
    return names


class _Adapter(msgspec.Struct):
    lora_name: str


def _plain_defaults(engine_args: Sequence[str]) -> bool:
    """Whether the engine was told to ignore the model's own sampling parameters."""
    given = " ".join(engine_args).replace("=", " ").split()
    return ("--sampling-defaults", "openai") in pairwise(given)
