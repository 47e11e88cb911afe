"""Reads and checks the body of a relayed request, without knowing its route's fields."""

import re
from collections.abc import Sequence
from typing import Any
from urllib.parse import urlencode

import msgspec

from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.protocols.json_body import decode
from infctl_daemon.gateway.protocols.refused_fields import GUARDED, check_refused, drop_unread_params
from infctl_daemon.gateway.request.generation import GenerationRequest, RequestBatch
from infctl_daemon.gateway.request.media import AllowedHosts, check_body_media
from infctl_daemon.gateway.request.relayed import RELAYED_FIELD, RelayedRequest
from infctl_daemon.gateway.request.size_limits import MAX_FIELDS, MAX_NAME, check_at_most, checked_rids
from infctl_daemon.gateway.request.tokenize import MAX_TEXTS

FORM = "multipart/form-data"
object_decoder = msgspec.json.Decoder(dict[str, Any])
_NESTED_SETTINGS = ("parameters", "sampling_params", "options")
_TOKEN_LIMITS = ("max_tokens", "max_completion_tokens", "max_new_tokens", "num_predict")
_TOP_LOGPROBS = ("logprobs", "top_logprobs", "top_logprobs_num")
_BOUNDARY = re.compile(r'boundary="?([\w\'()+,./:=?-]+)', re.ASCII)
_TEXT_PART = re.compile(rb'content-disposition: *form-data; *name="?([^";\r\n]*)"?$', re.IGNORECASE | re.MULTILINE)


class _OwnFields(msgspec.Struct):
    model: str | None = None
    recovery: str | None = None
    rid: str | list[str] | None = None


def read_relayed(
    route: str, query: Sequence[tuple[str, str]], form_type: str, body: bytes, hosts: AllowedHosts
) -> RequestBatch:
    """`form_type` is the content type of a form, or "" for JSON. Raises ClientError."""
    relayed = RelayedRequest(route, {}, urlencode(query, errors="replace"), raw=body)
    parameters = list(query)
    if form_type:
        # Any other beginning could also be read as JSON, which would then be unchecked.
        if (match := _BOUNDARY.search(form_type)) is None or not body.lstrip().startswith(b"--"):
            raise invalid(f"the body is not {FORM}", code="malformed_http")
        relayed.content_type = f'{FORM}; boundary="{match[1]}"'
        parameters += _read_form(body, match[1])
    elif body:
        relayed.fields = decode(object_decoder, body)
        relayed.raw = None
    for name, value in parameters:
        checked = {name: value}
        check_body_media(checked, hosts)
        if checked[name] != value or name in GUARDED:
            raise invalid(f"{name} cannot be sent in a query or form", name)
    return make_batch(relayed, hosts, dict(parameters).get("model", ""))


def make_batch(relayed: RelayedRequest, hosts: AllowedHosts, default_model: str = "") -> RequestBatch:
    """Check the fields, and take out those that must not reach an engine. Raises ClientError."""
    fields = relayed.fields
    try:
        own = msgspec.convert(fields, _OwnFields)
    except msgspec.ValidationError as error:
        raise invalid(f"invalid body: {error}") from None
    model = (own.model or default_model).removesuffix(":latest")  # Ollama's default tag is no adapter
    check_at_most(len(model), MAX_NAME, "characters", "model")
    fields.pop("recovery", None)
    fields.pop("rid", None)  # an engine aborts by prefix, so this could end the requests of others
    check_body_media(fields, hosts)
    generation = GenerationRequest(model, prompt=[], sampling={}, max_new=None, extra={RELAYED_FIELD: relayed})
    if isinstance(fields.get("lora_path"), str):
        generation.extra["lora_path"] = fields.pop("lora_path")
    ignored: set[str] = set()
    all_settings = _list_settings(fields)
    has_processor = any(settings.get("custom_logit_processor") for settings in all_settings)
    for settings in all_settings:
        ignored |= _check_settings(settings)
        ignored.update(drop_unread_params(settings, has_processor=has_processor))
        for name in _TOP_LOGPROBS:
            if type(count := settings.get(name)) is int:  # for `OutputLimits`
                generation.extra["top_logprobs_num"] = max(count, generation.extra.get("top_logprobs_num", 0))
        for name in _TOKEN_LIMITS:
            if type(limit := settings.get(name)) is int and 0 <= limit < 2**31:
                generation.max_new = limit
    rids = checked_rids(own.rid, len(own.rid) if isinstance(own.rid, list) else 1)
    return RequestBatch([generation], stream=False, recovery=own.recovery, rids=rids, ignored=sorted(ignored))


def _list_settings(value: object) -> list[dict[str, Any]]:
    """Return the objects whose keys may be the engine's. Others hold the client's data, in which any key is fine."""
    if isinstance(value, list):
        return [settings for item in value for settings in _list_settings(item)]
    if isinstance(value, dict):
        return [value, *_list_settings([value.get(name) for name in _NESTED_SETTINGS])]
    return []


def _check_settings(settings: dict[str, Any]) -> set[str]:
    """Return the names that were removed. Raises ClientError."""
    check_at_most(len(settings), MAX_FIELDS, "fields", "body")
    check_refused(settings)
    for name, value in settings.items():
        if isinstance(value, list) and value and not isinstance(value[0], int | float):
            check_at_most(len(value), MAX_TEXTS, "entries", name[:MAX_NAME])
    return {name for name in settings.keys() & {*GUARDED, "rid", "custom_labels"} if settings.pop(name) is not None}


def _read_form(body: bytes, boundary: str) -> list[tuple[str, str]]:
    """Return the fields of a form other than its files. Raises ClientError."""
    parts = body.split(f"--{boundary}".encode(), MAX_FIELDS)
    check_at_most(len(parts), MAX_FIELDS, "parts", "body")
    fields = []
    for part in parts:
        head, _, value = part.partition(b"\r\n\r\n")
        if match := _TEXT_PART.search(head.replace(b"\r", b"")):
            fields.append((match[1].decode(errors="replace"), value.removesuffix(b"\r\n").decode(errors="replace")))
    return fields
