"""Requests generated from docs/openapi.yaml: valid ones, invalid ones, and odd values in every field."""

from pathlib import Path
from typing import Any

import hypothesis.strategies as st
import schemathesis
import yaml
from schemathesis.specs.openapi import checks

FILE = Path(__file__).parents[3] / "docs" / "reference" / "openapi.yaml"
FITS = [
    checks.status_code_conformance,
    checks.content_type_conformance,
    checks.response_headers_conformance,
    checks.response_schema_conformance,
]

# JSON as text: half of it no encoder would write
ODD = ("1e400", "9223372036854775808", '"\\ud800"', "[{}]", '{"": null}')


def odd_requests(model: str) -> list[tuple[str, bytes]]:
    """Path and body. On `/generate` a field may stand among the sampling parameters, or go to the engine unread."""
    schemas: Any = yaml.safe_load(FILE.read_text())["components"]["schemas"]
    chat = {"model": f'"{model}"', "max_tokens": "1", "messages": '[{"role": "user", "content": "x"}]'}
    completion = {"model": f'"{model}"', "max_tokens": "1", "prompt": '"x"'}
    responses = {"model": f'"{model}"', "max_output_tokens": "1", "input": '"x"'}
    made = []
    for odd in ODD:
        made += [("/v1/chat/completions", {**chat, name: odd}) for name in schemas["ChatBody"]["properties"]]
        names = [name for name in schemas["MessagesBody"]["properties"] if name != "max_tokens"]  # any size is valid
        made += [("/v1/messages", {**chat, name: odd}) for name in names]
        call = f'{{"type": "tool_use", "id": "t", "name": "f", "input": {{"x": {odd}}}}}'
        made.append(("/v1/messages", {**chat, "messages": f'[{{"role": "assistant", "content": [{call}]}}]'}))
        made.append(("/v1/messages", {**chat, "tools": f'[{{"name": "f", "input_schema": {{"type": {odd}}}}}]'}))
        made += [("/tokenize", {"prompt": odd}), ("/tokenize", {"messages": odd})]
        made += [("/detokenize", {"tokens": tokens}) for tokens in (odd, f"[{odd}]", f"[[1], [{odd}]]")]
        own = schemas["ResponsesBody"]["properties"].keys() - schemas["CompletionBody"]["properties"].keys()
        made += [("/v1/responses", {**responses, name: odd}) for name in sorted(own - {"max_output_tokens"})]
        for name in schemas["CompletionBody"]["properties"]:
            sampling = _object({"max_new_tokens": "1", name: odd})
            made.append(("/v1/completions", {**completion, name: odd}))
            made.append(("/generate", {"text": '"x"', "sampling_params": sampling}))
            made.append(("/generate", {"text": '"x"', "sampling_params": '{"max_new_tokens": 1}', name: odd}))
    return [(path, _object(fields).encode()) for path, fields in made]


def _object(fields: dict[str, str]) -> str:
    return "{" + ", ".join(f'"{name}": {value}' for name, value in fields.items()) + "}"


def described_requests(model: str) -> st.SearchStrategy[schemathesis.Case]:
    """With values that get past the first checks more often than any would."""
    document: Any = yaml.safe_load(FILE.read_text())
    schemas = document["components"]["schemas"]
    for name in (
        "ChatBody",
        "CompletionBody",
        "GenerateBody",
        "MessagesBody",
        "CountTokensBody",
        "TokenizeBody",
        "DetokenizeBody",
        "ResponsesBody",
    ):
        fields = schemas[name]["properties"]
        for shape in fields.values():
            if {"integer", "number"} & {*shape.get("type", ())}:
                shape |= {"minimum": 0, "maximum": 3}
        fields["model"] = {"const": model}
    schemas["ChatBody"]["required"].append("max_tokens")
    schemas["ResponsesBody"]["required"] += ["input", "max_output_tokens"]
    roles = ("user", "tool")
    schemas["ChatBody"]["properties"]["messages"] = {"enum": [[{"role": role, "content": "x"}] for role in roles]}
    # these only refuse an ordinary client, and would take a third of the examples
    document["paths"] = {path: item for path, item in document["paths"].items() if "for operators" not in str(item)}
    operations = [parsed.ok() for parsed in schemathesis.openapi.from_dict(document).get_all_operations()]
    modes = schemathesis.GenerationMode.POSITIVE, schemathesis.GenerationMode.NEGATIVE
    return st.one_of([operation.as_strategy(mode) for operation in operations for mode in modes])
