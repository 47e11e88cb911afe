"""Reads and validates the YAML files of `apply` and `diff`. Notes on valid but surprising settings go to stderr."""

import sys
from pathlib import Path

from infctl.cli import io
from infctl.domain.errors import UsageError
lazy from infctl.client.ops.apply import ApplyResult
lazy from infctl.client.ops.diff import TakesEffect
lazy from infctl.client.ops.specs import Spec, to_specs
lazy from infctl.config.documents.load import read_documents
lazy from infctl.config.validation.yaml_source import read_file, read_text


def read_specs(files: list[str]) -> list[Spec]:
    """Return the specs of all documents, pools first. Raises UsageError, or ConfigError listing every problem."""
    documents, notes = read_documents(read_sources(files))
    specs = to_specs(documents)
    if not specs:
        raise UsageError("the files contain no documents")
    for note in notes:
        io.err(f"note: {io.printable(str(note))}")
    return specs


def note_rollout(applied: ApplyResult, *, done: bool) -> None:
    """Say what a pool's change does, or would do, to its running groups."""
    will = "will" if done else "would"
    pool = applied.address
    for role in applied.removed:
        io.err(f"warning: {pool} loses its {role} template; those groups {will} be drained and removed")
    if any(change.takes_effect is TakesEffect.ROLLOUT for change in applied.changes) and not applied.removed:
        follow = f"; follow it with: infctl rollout status {pool}" if done else ""
        io.err(f"note: a rollout {will} replace the groups of {pool}{follow}")


def read_sources(files: list[str]) -> list[tuple[str, str]]:
    """Return (name, text) of each file, expanding directories to *.yaml and *.yml. Raises ConfigError, UsageError."""
    sources: list[tuple[str, str]] = []
    for name in files:
        if name == "-":
            sources.append(("<stdin>", read_text(sys.stdin.buffer, "<stdin>")))
            continue
        path = Path(name)
        if path.is_dir():
            yaml_files = sorted(p for p in path.iterdir() if p.suffix in (".yaml", ".yml"))
            if not yaml_files:
                raise UsageError(f"{path} contains no *.yaml files")
            sources.extend((str(p), read_file(p)) for p in yaml_files)
        else:
            sources.append((name, read_file(path)))
    return sources
