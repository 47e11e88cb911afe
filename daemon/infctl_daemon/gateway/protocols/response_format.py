"""Converts `response_format`, in OpenAI's forms and SGLang's own, to a grammar for the engine."""

from typing import Any

import msgspec

from infctl_daemon.gateway.errors import invalid


def grammar_of(response_format: dict[str, Any]) -> dict[str, str]:
    """Return the sampling parameter for it; none for plain text. Raises ClientError."""
    kind = response_format.get("type", "text")
    if kind == "text":
        return {}
    if kind == "json_object":
        return {"json_schema": '{"type": "object"}'}
    if kind == "structural_tag":
        return {"structural_tag": msgspec.json.encode(response_format).decode()}
    return {"json_schema": msgspec.json.encode(_spec(response_format)["schema"]).decode()}


def for_template(response_format: dict[str, Any]) -> dict[str, Any] | None:
    """Return a JSON format as a worker needs it: some chat templates state it in the prompt. Raises ClientError."""
    kind = response_format.get("type")
    if kind == "json_schema":
        return {"type": kind, "json_schema": _spec(response_format)}
    return {"type": kind} if kind == "json_object" else None


def _spec(response_format: dict[str, Any]) -> dict[str, Any]:
    spec = response_format.get("json_schema") or {"schema": response_format.get("schema")}  # SGLang's short form
    if response_format["type"] != "json_schema" or not isinstance(spec, dict) or type(spec.get("schema")) is not dict:
        message = "response_format must be text, json_object, structural_tag, or json_schema with a schema"
        raise invalid(message, "response_format")
    return {**spec, "name": spec.get("name") or spec["schema"].get("title") or "Schema"}
