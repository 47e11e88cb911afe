"""Validates a document against a pydantic model and reports all problems, each with its line.

Messages use the file's camelCase keys and suggest the nearest valid key for an unknown one.
"""

from __future__ import annotations

import difflib
import reprlib
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, TypeVar, Union, get_args, get_origin

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, ValidationError
from pydantic.alias_generators import to_camel

from infctl.config.validation.yaml_source import Document, Path_, Problem
from infctl.domain.errors import InfctlError
from infctl.domain.ids import check_name


class Part(BaseModel):
    """Base of all configuration sections: strict types, no unknown keys, camelCase in the file."""

    model_config = ConfigDict(
        extra="forbid",
        strict=True,
        allow_inf_nan=False,
        frozen=True,
        alias_generator=to_camel,
        validate_by_alias=True,
        validate_by_name=False,
    )


M = TypeVar("M", bound=Part)

_NUMBER = "write a finite number such as 90, without quotes or a unit"
_HINTS = {
    "int_type": _NUMBER,
    "float_type": _NUMBER,
    "string_type": "put it in quotes if it is meant as text",
    "list_type": "write [a, b], or [] for none",
}
_SHORT = reprlib.Repr()
_SHORT.maxstring = 100


def legal_name(text: str) -> str:
    """Validate a name. Raises ValueError, as pydantic expects."""
    try:
        return check_name(text)
    except InfctlError as error:
        raise ValueError(f"{error.message}: {error.hint}") from None


Name = Annotated[str, AfterValidator(legal_name)]


def check(model: type[M], document: Document) -> tuple[M | None, list[Problem]]:
    """Return the model, or None and all problems. Leaves `document.data` as the model reads it."""
    problems = list(document.problems)
    if not isinstance(document.data, dict):
        problems.append(document.problem((), "expected a mapping of keys to values"))
        return None, problems
    document.data = _as_meant(model, document.data, (), document)
    try:
        made = model.model_validate(document.data)
    except ValidationError as error:
        problems.extend(_problem(model, document, dict(e)) for e in error.errors(include_url=False))
        return None, problems
    return (None if problems else made), problems


def _as_meant(kind: Any, value: Any, path: Path_, document: Document) -> Any:
    """Read `value` as the type `kind` needs it: text as it was typed, and a section with no entries as empty."""
    origin = get_origin(kind)
    inner = get_args(kind)
    if origin is Annotated:
        converts = any(isinstance(one, BeforeValidator) for one in inner)
        return value if converts else _as_meant(inner[0], value, path, document)
    if origin in (Union, UnionType):
        choices = [one for one in inner if one is not NoneType]
        return value if value is None or len(choices) > 1 else _as_meant(choices[0], value, path, document)
    if path in document.spellings:
        typed = document.spellings[path]
        return typed if kind is str or (origin is Literal and typed in inner) else value
    section = isinstance(kind, type) and issubclass(kind, BaseModel)
    if value is None and (section or origin is dict):
        return {}
    if origin is list and isinstance(value, list):
        return [_as_meant(inner[0], one, (*path, i), document) for i, one in enumerate(value)]
    if isinstance(value, dict) and (section or origin is dict):
        fields = {f.alias: f.annotation for f in kind.model_fields.values()} if section else {}
        return {k: _as_meant(fields.get(k) if section else inner[1], v, (*path, k), document) for k, v in value.items()}
    return value


def _problem(model: type[Part], document: Document, error: dict[str, Any]) -> Problem:
    path: Path_ = tuple(error["loc"])
    kind = error["type"]
    if kind == "extra_forbidden":
        near = nearest(str(path[-1]), known_keys(model, path[:-1]))
        return document.problem(path, "unknown key", f"did you mean {near}?" if near else "")
    if kind == "missing":
        return document.problem(path, "required, but missing")
    message = str(error["msg"]).removeprefix("Value error, ")
    value = error.get("input")
    if value is None and kind != "list_type":
        return document.problem(path, "has no value", "give it one, or remove the key")
    if kind != "value_error" and isinstance(value, (str, int, float, bool)):
        shown = _SHORT.repr(value) if isinstance(value, str) else document.spellings.get(path, value)
        message = f"{message}, not {shown}"
    hint = "" if path in document.spellings else _HINTS.get(kind, "")
    return document.problem(path, message[:1].lower() + message[1:], hint)


def known_keys(model: type[BaseModel], path: Path_) -> list[str]:
    """Return the valid keys at `path` below `model`, as written in a file."""
    here: type[BaseModel] = model
    for part in path:
        if isinstance(part, int):
            continue
        for name, info in here.model_fields.items():
            inner = info.annotation
            inner = next(iter(get_args(inner)), inner) if get_origin(inner) in (list, Union, UnionType) else inner
            if (info.alias or name) == part and isinstance(inner, type) and issubclass(inner, BaseModel):
                here = inner
                break
        else:
            return []
    return [info.alias or name for name, info in here.model_fields.items()]


def nearest(word: str, known: list[str]) -> str:
    """Return the closest match for `word`, or ""."""
    lower = {k.lower(): k for k in known}
    found = difflib.get_close_matches(word.lower().replace("_", "").replace("-", ""), list(lower), n=1, cutoff=0.6)
    return lower[found[0]] if found else ""
