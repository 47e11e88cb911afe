"""Validates a document against a pydantic model and reports all problems, each with its line.

Messages use the file's camelCase keys and suggest the nearest valid key for an unknown one.
"""

import difflib
import reprlib
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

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


_NUMBER_HINT = "write a finite number such as 90, without quotes or a unit"
_HINTS = {
    "int_type": _NUMBER_HINT,
    "float_type": _NUMBER_HINT,
    "string_type": "put it in quotes if it is meant as text",
    "list_type": "write [a, b], or [] for none",
}
_SHORT_REPR = reprlib.Repr()
_SHORT_REPR.maxstring = 100


def legal_name(text: str) -> str:
    """Validate a name. Raises ValueError, as pydantic expects."""
    try:
        return check_name(text)
    except InfctlError as error:
        raise ValueError(f"{error.message}: {error.hint}") from None


Name = Annotated[str, AfterValidator(legal_name)]


def check[M: Part](model: type[M], document: Document) -> tuple[M | None, list[Problem]]:
    """Return the model, or None and all problems. Leaves `document.data` as the model reads it."""
    problems = list(document.problems)
    if not isinstance(document.data, dict):
        problems.append(document.problem((), "expected a mapping of keys to values"))
        return None, problems
    document.data = _coerce(model, document.data, (), document)
    try:
        part = model.model_validate(document.data)
    except ValidationError as error:
        problems.extend(_to_problem(model, document, dict(e)) for e in error.errors(include_url=False))
        return None, problems
    return (None if problems else part), problems


def _coerce(kind: Any, value: Any, path: Path_, document: Document) -> Any:
    """Read `value` as the type `kind` needs it: text as it was typed, and a section with no entries as empty."""
    origin = get_origin(kind)
    arguments = get_args(kind)
    if origin is Annotated:
        converts = any(isinstance(annotation, BeforeValidator) for annotation in arguments)
        return value if converts else _coerce(arguments[0], value, path, document)
    if origin in (Union, UnionType):
        choices = [choice for choice in arguments if choice is not NoneType]
        return value if value is None or len(choices) > 1 else _coerce(choices[0], value, path, document)
    if path in document.spellings:
        spelling = document.spellings[path]
        return spelling if kind is str or (origin is Literal and spelling in arguments) else value
    is_section = isinstance(kind, type) and issubclass(kind, BaseModel)
    if value is None and (is_section or origin is dict):
        return {}
    if origin is list and isinstance(value, list):
        return [_coerce(arguments[0], element, (*path, i), document) for i, element in enumerate(value)]
    if is_section and isinstance(value, dict):
        types = {field.alias: field.annotation for field in kind.model_fields.values()}
        return {key: _coerce(types.get(key), child, (*path, key), document) for key, child in value.items()}
    if origin is dict and isinstance(value, dict):
        return {key: _coerce(arguments[1], child, (*path, key), document) for key, child in value.items()}
    return value


def _to_problem(model: type[Part], document: Document, error: dict[str, Any]) -> Problem:
    path: Path_ = tuple(error["loc"])
    kind = error["type"]
    if kind == "extra_forbidden":
        suggestion = nearest(str(path[-1]), known_keys(model, path[:-1]))
        return document.problem(path, "unknown key", f"did you mean {suggestion}?" if suggestion else "")
    if kind == "missing":
        return document.problem(path, "required, but missing")
    message = str(error["msg"]).removeprefix("Value error, ")
    value = error.get("input")
    if value is None and kind != "list_type":
        return document.problem(path, "has no value", "give it one, or remove the key")
    if kind != "value_error" and isinstance(value, (str, int, float, bool)):
        spelling = _SHORT_REPR.repr(value) if isinstance(value, str) else document.spellings.get(path, value)
        message = f"{message}, not {spelling}"
    hint = "" if path in document.spellings else _HINTS.get(kind, "")
    return document.problem(path, message[:1].lower() + message[1:], hint)


def known_keys(model: type[BaseModel], path: Path_) -> list[str]:
    """Return the valid keys at `path` below `model`, as written in a file."""
    section: type[BaseModel] = model
    for part in path:
        if isinstance(part, int):
            continue
        for name, info in section.model_fields.items():
            inner = info.annotation
            inner = next(iter(get_args(inner)), inner) if get_origin(inner) in (list, Union, UnionType) else inner
            if (info.alias or name) == part and isinstance(inner, type) and issubclass(inner, BaseModel):
                section = inner
                break
        else:
            return []
    return [info.alias or name for name, info in section.model_fields.items()]


def nearest(word: str, known: list[str]) -> str:
    """Return the closest match for `word`, or ""."""
    by_lower_case = {k.lower(): k for k in known}
    matches = difflib.get_close_matches(
        word.lower().replace("_", "").replace("-", ""), list(by_lower_case), n=1, cutoff=0.6
    )
    return by_lower_case[matches[0]] if matches else ""


def check_choice(text: str, choices: list[str], label: str = "value") -> str:
    """Return `text` if it is one of `choices`. Raises ValueError."""
    if text not in choices:
        suggestion = nearest(text, choices)
        raise ValueError(
            f"unknown {label} {text!r}, "
            + (f"did you mean {suggestion}?" if suggestion else f"one of {', '.join(choices)}")
        )
    return text
