"""Check that docs/reference/openapi.yaml matches the gateway's routes, headers, errors and request bodies."""

import os
import re
from dataclasses import fields as dataclass_fields
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import yaml

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.protocols.chat.request import ChatBody
from infctl_daemon.gateway.protocols.completions.request import CompletionBody
from infctl_daemon.gateway.protocols.embeddings import EmbeddingsBody, RerankBody
from infctl_daemon.gateway.protocols.generate.request import GenerateBody
from infctl_daemon.gateway.protocols.messages.request import CountTokensBody, MessagesBody
from infctl_daemon.gateway.protocols.responses.request import ResponsesBody
from infctl_daemon.gateway.protocols.tokenize import DetokenizeBody, TokenizeBody
from infctl_daemon.gateway.server.operator_routes import OperatorRoutes
from infctl_daemon.gateway.server.responses_routes import ResponsesRoutes
from infctl_daemon.gateway.server.routes import ClientRoutes
from infctl_daemon.gateway.streams.abort import Abort
from infctl_daemon.gateway.tools.routes import ToolClaimBody, ToolRenewBody, ToolResultBody, ToolRoutes

ROOT = Path(__file__).parents[2]
FILE = ROOT / "docs" / "reference" / "openapi.yaml"
MARK = "INFCTL_UPDATE_GOLDEN=1.\n"
BODIES: tuple[type[msgspec.Struct], ...] = (
    ChatBody,
    CompletionBody,
    GenerateBody,
    MessagesBody,
    CountTokensBody,
    TokenizeBody,
    DetokenizeBody,
    EmbeddingsBody,
    RerankBody,
    ResponsesBody,
    ToolClaimBody,
    ToolRenewBody,
    ToolResultBody,
    Abort,
)
# OpenAI's and other common fields that the gateway accepts and leaves to SGLang.
PASSED_ON = {
    ChatBody: {"modalities": list[str] | None, "add_generation_prompt": bool | None},
    CompletionBody: {"suffix": str | None},
}


def schema_of(body: type[msgspec.Struct]) -> str:
    """Render a body's schema with one line per field, omitting the `Raw` fields that the gateway rejects."""
    fields = [field for field in msgspec.structs.fields(body) if field.type is not msgspec.Raw]
    fields = [field for field in fields if field.name != "other_names"]  # the gateway sets it
    needed = ", ".join(field.encode_name for field in fields if field.required)
    lines = [f"    {body.__name__}:", "      type: object", f"      required: [{needed}]", "      properties:"]
    types = {field.encode_name: field.type for field in fields} | PASSED_ON.get(body, {})
    for name, kind in types.items():
        shape = yaml.safe_dump(shape_of(kind), sort_keys=False, width=10_000, default_flow_style=True)
        lines.append(f"        {name}: {shape.strip()}")
    return "\n".join(lines) + "\n"


def shape_of(kind: Any) -> dict[str, Any]:
    """Return a type's schema, merging `anyOf` alternatives of distinct types to keep it on one line."""
    shape = msgspec.json.schema(kind)
    inner = {f"#/$defs/{name}": definition for name, definition in shape.pop("$defs", {}).items()}
    shape = inline_references(shape, inner)
    options = shape.get("anyOf", [shape])
    types = [option["type"] for option in options if "type" in option]
    if len(options) == 1 or len(set(types)) < len(options):
        return options[0] if len(options) == 1 else {"anyOf": options}
    merged = {name: value for option in options for name, value in option.items() if name != "title"}
    return {**merged, "type": types}


def inline_references(shape: Any, definitions: dict[str, Any]) -> Any:
    """Replace references by their schemas. Those inside these become plain objects, which keeps the lines short."""
    if isinstance(shape, list):
        return [inline_references(element, definitions) for element in shape]
    if not isinstance(shape, dict):
        return shape
    if "$ref" in shape or "discriminator" in shape:
        return inline_references(definitions.get(shape.get("$ref"), {"type": "object"}), {})
    return {name: inline_references(value, definitions) for name, value in shape.items()}


def test_body_schemas_are_current() -> None:
    """INFCTL_UPDATE_GOLDEN=1 regenerates the body schemas."""
    head, mark, _ = FILE.read_text().partition(MARK)
    assert mark
    text = head + mark + "".join(map(schema_of, BODIES))
    if os.environ.get("INFCTL_UPDATE_GOLDEN"):
        FILE.write_text(text)
    assert FILE.read_text() == text, f"INFCTL_UPDATE_GOLDEN=1 pytest {__file__}"


def test_paths_match_the_routes() -> None:
    routes = ClientRoutes(*(Mock() for _ in dataclass_fields(ClientRoutes)))
    routes.responses = ResponsesRoutes(Mock(), Mock())
    routes.tools = ToolRoutes(Mock())
    routes.operator = OperatorRoutes(Mock(), Mock(), Mock(), Mock())
    app = routes.app()
    served = {
        (route.resource.canonical, route.method.lower())
        for route in app.router.routes()
        if route.resource is not None and route.method not in ("HEAD", "*")
    }
    documented = {
        (path, method)
        for path, methods in yaml.safe_load(FILE.read_text())["paths"].items()
        for method in methods
        if method != "parameters"
    }
    assert documented == served


def test_headers_match_the_source() -> None:
    gateway = ROOT / "daemon" / "infctl_daemon" / "gateway"
    internal = {gateway / "resume" / "peers.py", *(gateway / "admin").glob("*.py")}
    source = "".join(path.read_text() for path in set(gateway.rglob("*.py")) - internal)
    header_pattern = r"(x-infctl-[a-z-]+|idempotency-key|last-event-id|retry-after)"
    documented = set(re.findall(rf"(?:name: |^ +){header_pattern}", FILE.read_text(), re.MULTILINE))
    assert documented == set(re.findall(rf'"{header_pattern}"', source))


def test_error_types_match_the_source() -> None:
    error = yaml.safe_load(FILE.read_text())["components"]["schemas"]["Error"]["properties"]["error"]
    assert error["properties"]["type"]["enum"] == [str(kind) for kind in ErrorType]
