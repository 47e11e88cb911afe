"""Loads and validates node.yaml or gateway.yaml, reporting all problems at once."""

from pathlib import Path

from infctl.config.daemons.overlay import read_documents
from infctl.config.sections.limits import LimitsPart, timer_problems
from infctl.config.validation.check import Part, check
from infctl.config.validation.yaml_source import Document, Problem, fail


def load_config[C: Part](kind: type[C], path: str | Path) -> C:
    """`kind` is NodeConfig or GatewayConfig. Raises ConfigError."""
    config, _, problems = examine(kind, Path(path))
    fail(problems)
    assert config is not None
    return config


def examine[C: Part](kind: type[C], path: Path) -> tuple[C | None, Document | None, list[Problem]]:
    """Return the settings (None if invalid), the document (None if the file is empty) and all problems.

    Raises ConfigError if the file is not YAML.
    """
    documents = read_documents(path)
    if not documents:
        return kind(), None, []
    document = documents[0]
    if len(documents) > 1:
        return None, document, [documents[1].problem((), "a second document; this file must contain only one")]
    config, problems = check(kind, document)
    problems += _check_timers(document)
    return (None if problems else config), document, problems


def _check_timers(document: Document) -> list[Problem]:
    """Check the constraints between timers, even if other keys are invalid."""
    data = document.data.get("limits", {}) if isinstance(document.data, dict) else {}
    if not isinstance(data, dict):
        return []
    known_keys = {info.alias for info in LimitsPart.model_fields.values()}
    numbers = {
        k: v for k, v in data.items() if k in known_keys and isinstance(v, (int, float)) and not isinstance(v, bool)
    }
    part, problems = check(LimitsPart, Document(document.file, numbers, document.line))
    return timer_problems(document, part) if part is not None and not problems else []
