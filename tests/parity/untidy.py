"""Seeded output of a model that does not keep to its format."""

import re
from dataclasses import replace
from itertools import pairwise
from random import Random

from tests.parity.call_syntax import Call, CallSyntax
from tests.parity.cases import ESCAPES, LITERALS, SHELL

_CALLS = (SHELL, ESCAPES, LITERALS, Call("clock", {}), Call("note", {"a": [{"b": "}]"}]}), Call("unknown", {"a": 1}))
_PROSE = ("", "", "", "\n", "Let me look.\n", " Is 3 < 4? ", "- one\n- [two]\n", '{"a": 1}')
_MARKER = re.compile(r"<[^<>]+>|\[[A-Z_]+\]")
_PIECE = re.compile(_MARKER.pattern + r"|\w+|.", re.DOTALL)
_MISTAKES = (
    ("\\n", "\n"),
    ('\\"', '"'),
    ('"', "'"),
    ("\n", ""),
    ("\n", "\n\n"),
    ("}", ""),
    ("}", "}}"),
    ("}", ",}"),
    ("{}", "null"),
    (": ", ":"),
    ("🚢", "\\ud83d\\udea2"),
    (', "arguments": {}', ""),
    ('{"name"', '{"type": "function", "name"'),
    ("}}", '}, "name": "clock"}'),
    ("}}", '}, "id": 1}'),
    ("functions.shell:", ""),
)


def untidy_calls(random: Random, syntax: CallSyntax) -> str:
    markers = _MARKER.findall(syntax.write((SHELL,)))
    if random.random() < 0.1:  # a list where one object belongs
        syntax = replace(syntax, call=re.sub(r"\{.*\}", r"[\g<0>, \g<0>]", syntax.call))
    calls = (*_CALLS, Call("note", {"body": f"Write {random.choice(markers)} there."}))
    text = syntax.write(tuple(random.choices(calls, k=random.randint(1, 3))))
    for _ in range(random.choice((0, 1, 1, 2))):
        text = _damage(random, text, markers)
    return random.choice(_PROSE) + text + random.choice(_PROSE)


def _damage(random: Random, text: str, markers: list[str]) -> str:
    pieces = _PIECE.findall(text)
    position = random.randint(0, len(pieces))
    before = "".join(pieces[:position])
    after = "".join(pieces[position:])
    one_line = text.replace("\n", "")
    return random.choice(
        [
            f"Do not write `{one_line}` yet.",
            f"The tag `{random.choice(markers)}` comes first. {text}",
            before,
            "".join(pieces[: -random.randint(1, 3)]),
            before + "".join(pieces[position + 1 :]),
            before + random.choice([*markers, *'{}[]",\\\n']) + after,
            text.replace(random.choice(markers), "", 1),
            text.replace(*random.choice(_MISTAKES)),
            text.replace(*random.choice(_MISTAKES), 1),
            before + after.replace(*random.choice(_MISTAKES), 1),
        ]
    )


def split(random: Random, text: str) -> list[str]:
    """Divide the text into tokens, from one for each character to one for all."""
    density = random.choice((0, 0.05, 0.3, 1))
    cuts = [position for position in range(1, len(text)) if random.random() < density]
    return [text[start:end] for start, end in pairwise([0, *cuts, len(text)])]
