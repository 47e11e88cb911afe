"""Exports a stream to a file, and checks whether a group reproduces it.

The replay sends the prompt and committed tokens with adjusted limits, as a gateway does after a fault, and compares the
output with the original.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from infctl.client.api.gateway_tls import trust_gateways
from infctl.client.connect import ClusterTarget
from infctl.config.host_address import dialable
from infctl.domain.errors import ConfigError, Conflict, InfctlError, NotFound, UsageError
from infctl.domain.request.replay import FinishHere, Sampling, plan_replay, required
from infctl.ports.store import Store
from infctl.sdk import AsyncClient
from infctl.store.codec import decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord, StreamRecord
from infctl.store.records.gateways import GatewayRecord
from infctl.store.stamp import now_text
from infctl.view.models.base import View
from infctl.view.models.resources import API_VERSION
from infctl.view.streams.gateway_models import StreamInfo

KIND = "StreamExport"
MAX_BYTES = 64 << 20


class ExportSpec(View, frozen=True, kw_only=True):
    """The request. `sampling` and `extra` are engine fields; a replay adjusts `limits`."""

    model: str
    revision: str
    tokenizer_digest: str
    contract: str
    prompt_ids: list[int]
    sampling: dict[str, Any]
    limits: Sampling
    extra: dict[str, Any]


class ExportStatus(View, frozen=True, kw_only=True):
    """The output at the time of the export; complete if `phase` is COMPLETED."""

    phase: str
    group: str
    finish_reason: str | None
    token_ids: list[int]
    text: str


class ExportMetadata(View, frozen=True, kw_only=True):
    name: str
    created_at: str


class StreamExport(View, frozen=True, kw_only=True):
    """The export file."""

    api_version: str
    kind: str
    metadata: ExportMetadata
    spec: ExportSpec
    status: ExportStatus


def build_export(record: StreamRecord, info: StreamInfo) -> StreamExport:
    """Build an export; `info` must include the content."""
    content = info.content
    assert content is not None
    return StreamExport(
        api_version=API_VERSION,
        kind=KIND,
        metadata=ExportMetadata(name=record.stream, created_at=now_text()),
        spec=ExportSpec(
            model=record.model,
            revision=record.revision,
            tokenizer_digest=content.tokenizer_digest,
            contract=record.contract,
            prompt_ids=content.prompt_ids,
            sampling=content.sampling,
            limits=msgspec.convert(content.limits, Sampling),
            extra=content.extra,
        ),
        status=ExportStatus(
            phase=info.state,
            group=record.group,
            finish_reason=info.finish_reason or None,
            token_ids=content.token_ids,
            text=content.text,
        ),
    )


def read_export(path: Path) -> StreamExport:
    """Read an export. Raises ConfigError, or NotFound if the file is missing."""
    try:
        with open(path, "rb") as file:
            data = file.read(MAX_BYTES + 1)
    except FileNotFoundError:
        raise NotFound(f"{path}: no such file", reason="NoFile") from None
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror or error}") from None
    try:
        if len(data) > MAX_BYTES:
            raise ValueError(f"larger than {MAX_BYTES >> 20} MiB")
        export = msgspec.json.decode(data, type=StreamExport)
        if export.kind != KIND or export.api_version != API_VERSION:
            raise ValueError(f"it is a {export.kind} of {export.api_version}")
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        hint = "create one with infctl streams export ID"
        raise ConfigError(f"{path} is not an exported stream: {error}", hint=hint) from None
    return export


@dataclass(frozen=True, slots=True)
class ReplayResult:
    """`tokens` tokens match after position `at`. `differs` is the next (expected, actual); None marks an end."""

    at: int
    tokens: int
    differs: tuple[int | None, int | None] | None = None


def compare(at: int, expected: Sequence[int], actual: Sequence[int]) -> ReplayResult:
    for index, (expected_id, actual_id) in enumerate(zip(expected, actual, strict=False)):
        if expected_id != actual_id:
            return ReplayResult(at, index, (expected_id, actual_id))
    index = min(len(expected), len(actual))
    if len(expected) == len(actual):
        return ReplayResult(at, index)
    if len(expected) > len(actual):
        return ReplayResult(at, index, (expected[index], None))
    return ReplayResult(at, index, (None, actual[index]))


async def replay(
    store: Store,
    keys: Keys,
    cluster_target: ClusterTarget,
    export: StreamExport,
    group: str,
    at: int | None = None,
    api_key: str = "",
) -> ReplayResult:
    """Replay on `group` from token `at` (default: half way). Raises NotFound, Conflict, UsageError or API errors."""
    ids = export.status.token_ids
    stateful = ", ".join(sorted(required(export.spec.limits)))
    if stateful and at:
        hint = "omit --at to replay the whole response"
        raise UsageError(f"--at {at}: only a gateway's own replay can restore this request's {stateful}", hint=hint)
    if at is None:
        at = 0 if stateful else len(ids) // 2
    if not 0 <= at < len(ids):
        raise UsageError(
            f"--at {at}: the file has {len(ids)} tokens", hint="use a position below that; 0 replays the whole response"
        )
    endpoint = await _find_matching_endpoint(store, keys, export, group)
    plan = plan_replay(
        export.spec.limits,
        prompt_tokens=len(export.spec.prompt_ids),
        committed=tuple(ids[:at]),
        eos_ids=frozenset(endpoint.eos_ids),
        context_length=endpoint.context_length,
    )
    if isinstance(plan, FinishHere):
        raise UsageError(f"--at {at}: no tokens would follow ({plan.reason})")
    is_complete = export.status.phase == "COMPLETED"
    max_new = plan.max_new if is_complete else len(ids) - at
    sampling = {**export.spec.sampling, "max_new_tokens": max_new, "min_new_tokens": min(plan.min_new, max_new)}
    if plan.logit_bias:
        sampling["logit_bias"] = {str(token): bias for token, bias in plan.logit_bias}
    body = {
        **{name: value for name, value in export.spec.extra.items() if "logprob" not in name},
        "model": export.spec.model,
        "input_ids": [*export.spec.prompt_ids, *ids[:at]],
        "sampling_params": sampling,
    }
    actual = await _generate(store, keys, cluster_target, body, group, api_key)
    return compare(at, ids[at:], actual)


async def _find_matching_endpoint(store: Store, keys: Keys, export: StreamExport, group: str) -> EndpointRecord:
    kv = await store.get(keys.endpoint(group))
    if kv is None:
        raise NotFound(f"group/{group} has no endpoint", hint=f"infctl describe group/{group}")
    endpoint = decode(EndpointRecord, kv.value)
    # exports of release 0.1.0 name the same model files by their legacy revision
    is_legacy = endpoint.legacy_revision != "" and export.spec.revision == endpoint.legacy_revision
    revision = endpoint.legacy_revision if is_legacy else endpoint.revision
    for name, exported, served in (
        ("model", export.spec.model, endpoint.model),
        ("weights", export.spec.revision, revision),
        ("tokenizer", export.spec.tokenizer_digest, endpoint.tokenizer_digest),
    ):
        if exported != served:
            raise Conflict(
                f"group/{group} differs in its {name}: {served[:16]}, not {exported[:16]}", reason="OtherModel"
            )
    return endpoint


async def _generate(
    store: Store, keys: Keys, cluster_target: ClusterTarget, body: dict[str, Any], group: str, api_key: str
) -> list[int]:
    """Generate on the group through any gateway, and return the token ids."""
    gateways = [decode(GatewayRecord, kv.value) for kv in (await store.range(keys.gateways)).kvs]
    if not gateways:
        raise NotFound("no gateway is running", hint="infctl get gateways")
    token_ids: list[int] = []
    tls = trust_gateways(cluster_target, gateways)
    headers = {"x-infctl-group": group, "x-infctl-priority": "batch"}
    async with AsyncClient([dialable(gateway.url) for gateway in gateways], api_key=api_key, tls=tls) as client:
        async with client.generate(**body, headers=headers) as stream:
            async for chunk in stream:
                token_ids += chunk.token_ids
        kv = await store.get(keys.stream(stream.id))
    record = decode(StreamRecord, kv.value) if kv else None
    if record is not None and (record.group != group or record.migrations):
        raise InfctlError(f"group/{group} failed during the replay; group/{record.group} finished it", reason="Moved")
    return token_ids


def text_of(export: StreamExport) -> str:
    return json.dumps(msgspec.to_builtins(export), indent=1) + "\n"
