"""Reads the source of the installed SGLang. Importing it would take many seconds."""

import ast

from tests.support.engines.real_engine import SGLANG_PYTHON, need_sglang

PROTOCOL = "entrypoints/openai/protocol.py"
MODELS = {
    "/v1/chat/completions": (PROTOCOL, "ChatCompletionRequest"),
    "/v1/completions": (PROTOCOL, "CompletionRequest"),
    "/generate": ("managers/io_struct.py", "GenerateReqInput"),
    "sampling_params": ("sampling/sampling_params.py", "SamplingParams"),
}


def read_source(pattern):
    need_sglang()
    files = list(SGLANG_PYTHON.parents[1].glob(f"lib/python*/site-packages/sglang/srt/{pattern}"))
    assert files, f"SGLang has no {pattern}"
    return "\n".join(file.read_text() for file in files)


def fields_of(path, name):
    """Return the declaration of each public field of one of SGLang's classes."""
    classes = {node.name: node for node in ast.parse(read_source(path)).body if isinstance(node, ast.ClassDef)}
    fields = {}
    for base in classes[name].bases:
        if getattr(base, "id", "") in classes:
            fields |= fields_of(path, base.id)
    for node in classes[name].body:
        if isinstance(node, ast.AnnAssign) and not node.target.id.startswith("_"):
            fields[node.target.id] = ast.unparse(node).partition(": ")[2]
    return fields
