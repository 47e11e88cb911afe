"""Loads Pool, Group and Policy documents; one ConfigError lists all problems of all files."""

import json
from collections.abc import Iterable
from dataclasses import dataclass

from infctl.config.documents.kinds import DOCUMENTS, RULES, AnyDocument, ParsedDocument, notes, problems_between
from infctl.config.validation.check import check, nearest
from infctl.config.validation.yaml_source import Document, Problem, fail, parse
from infctl.domain.errors import ConfigError

MAX_SPEC_BYTES = 1 << 20  # etcd refuses a request over 1.5 MiB


@dataclass(frozen=True, slots=True)
class Located:
    """A valid document and its location."""

    document: AnyDocument
    file: str
    line: int


def load_documents(sources: Iterable[tuple[str, str]]) -> list[Located]:
    """Load documents from (file, text) pairs. Raises ConfigError."""
    return read_documents(sources)[0]


def read_documents(sources: Iterable[tuple[str, str]]) -> tuple[list[Located], list[Problem]]:
    """Load documents like `load_documents`, and also return the notes on them."""
    loaded: list[ParsedDocument] = []
    problems: list[Problem] = []
    locations: dict[tuple[str, str], str] = {}
    for file, text in sources:
        try:
            documents = parse(text, file)
        except ConfigError as error:
            problems.append(_to_problem(error, file))
            continue
        for document in documents:
            valid, document_problems = _check_document(document)
            problems.extend(document_problems)
            if valid is None:
                continue
            key = (valid.kind, valid.metadata.name)
            location = f"{file}:{document.line}"
            if key in locations:
                problems.append(
                    document.problem(
                        ("metadata", "name"), f"{key[0]} {key[1]} is given twice (first at {locations[key]})"
                    )
                )
                continue
            locations[key] = location
            loaded.append(ParsedDocument(valid, document))
    fail([*problems, *problems_between(loaded)])
    return [Located(parsed.document, parsed.source.file, parsed.source.line) for parsed in loaded], notes(loaded)


def _check_document(document: Document) -> tuple[AnyDocument | None, list[Problem]]:
    data = document.data
    if (size := len(json.dumps(data, ensure_ascii=False).encode())) > MAX_SPEC_BYTES:
        return None, [document.problem((), f"the document has {size:,} bytes; the limit is {MAX_SPEC_BYTES >> 20} MiB")]
    kind = data.get("kind") if isinstance(data, dict) else None
    if isinstance(kind, str) and kind in DOCUMENTS:
        valid, problems = check(DOCUMENTS[kind], document)
        problems += RULES[kind](document)
        return (None if problems else valid), problems
    if not isinstance(data, dict):
        return None, [document.problem((), "expected a mapping with apiVersion, kind, metadata and spec")]
    if kind is None:
        return None, [document.problem(("kind",), "required, but missing", f"one of {', '.join(DOCUMENTS)}")]
    suggestion = nearest(str(kind), list(DOCUMENTS))
    hint = f"did you mean {suggestion}?" if suggestion else f"one of {', '.join(DOCUMENTS)}"
    return None, [document.problem(("kind",), f"unknown kind {kind!r}", hint)]


def _to_problem(error: ConfigError, file: str) -> Problem:
    """Convert a YAML syntax error into a `Problem`."""
    text = error.message.removeprefix(file)
    line = 0
    if text.startswith(":") and (head := text[1:].split(":", 1))[0].isdigit():
        line = int(head[0])
        text = head[1]
    return Problem(file, line, "", text.lstrip(": "))
