"""Prints what SGLang's streaming tool parsers spend on a token of a long argument. Run by SGLang's interpreter.

python -m tests.parity.parser_cost PARSER...
"""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path

from sglang.srt.entrypoints.openai.protocol import Tool
from sglang.srt.function_call.function_call_parser import FunctionCallParser

from tests.parity.call_syntax import Call
from tests.parity.cases import TOOLS
from tests.parity.families import FAMILIES
from tests.parity.model import Model


def microseconds_per_token(model: Model, length: int) -> float:
    output = model.family.calls.write((Call("shell", {"command": " half" * length, "seconds": 30}),))
    pieces = [output[start:end] for start, end in model.tokenizer.encode(output).offsets]
    parser = FunctionCallParser([Tool(**tool) for tool in TOOLS], model.family.tool_parser)
    started = time.process_time()
    for piece in pieces:
        parser.parse_stream_chunk(piece)
    return (time.process_time() - started) / len(pieces) * 1e6


if __name__ == "__main__":
    for name in sys.argv[1:]:
        with tempfile.TemporaryDirectory() as folder:
            model = Model(Path(folder), next(family for family in FAMILIES if family.tool_parser == name))
            print(name, *(f"{length}: {microseconds_per_token(model, length):.0f} µs" for length in (1000, 4000)))
