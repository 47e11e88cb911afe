"""Validates a daemon's settings for `check-config` and SIGHUP: lists every problem, and the source of each value."""

import argparse
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from infctl.config.daemons.effective import Value, of_part, overlaid
from infctl.config.daemons.load import examine
from infctl.config.validation.check import Part
from infctl.config.validation.yaml_source import Document
from infctl.domain.errors import ConfigError, InfctlError
from infctl_daemon.runtime.console import columns, print_err, print_out
from infctl_daemon.runtime.etcd_options import etcd_values


@dataclass(frozen=True, slots=True)
class CheckedSettings[Config]:
    """`config` is the file's content. Do not use it if there are `problems`."""

    file: str
    config: Config
    values: list[Value]
    problems: list[str]

    @property
    def by_key(self) -> dict[str, object]:
        return {value.key: value.value for value in self.values}


def check_settings[C: Part](
    kind: type[C],
    file: str,
    arguments: argparse.Namespace,
    flags: Mapping[str, str],
    checks: Sequence[Callable[[C], object]],
    variables: Sequence[Value] = (),
) -> CheckedSettings[C]:
    """Read `file` (if any), apply flags and environment, and run every check.

    `flags` maps a key to its attribute in `arguments`. A check raises InfctlError. `variables` are values from the
    environment, other than those for etcd.
    """
    config: C | None = kind()
    document: Document | None = None
    problems: list[str] = []
    if file:
        try:
            config, document, file_problems = examine(kind, Path(file))
            problems += [str(problem) for problem in sorted(file_problems, key=lambda problem: problem.line)]
        except ConfigError as error:
            config = None
            problems = [error.message]
    is_valid = config is not None
    base = config if config is not None else _salvage_endpoints(kind, document)
    for check in checks:
        try:
            check(base)
        except InfctlError as error:
            message = error.message + (f" ({error.hint})" if error.hint else "")
            if message not in problems:
                problems.append(message)
    flag_values: list[Value] = [
        Value(key, argument, f"--{name.replace('_', '-')}")
        for key, name in flags.items()
        if (argument := getattr(arguments, name)) is not None
    ]
    values = overlaid(
        of_part(base, document if is_valid else None), [*flag_values, *etcd_values(arguments), *variables]
    )
    return CheckedSettings(file, base, values, problems)


def _salvage_endpoints[C: Part](kind: type[C], document: Document | None) -> C:
    """Salvage the endpoints from an invalid file, to avoid a spurious "no endpoint" error."""
    data = document.data if document is not None and isinstance(document.data, dict) else {}
    listed = data.get("endpoints")
    endpoints = [endpoint for endpoint in listed if isinstance(endpoint, str)] if isinstance(listed, list) else []
    return kind.model_validate({"endpoints": endpoints or (["unknown"] if document is None else [])})


def report[C: Part](checked: CheckedSettings[C]) -> int:
    """Print the result of `check-config` and return its exit code."""
    if checked.problems:
        count = len(checked.problems)
        print_err(f"error: {count} problem{'s' if count > 1 else ''} in the configuration")
        for problem in checked.problems:
            print_err("  " + problem.replace("\n", "\n  "))
        return ConfigError.exit_code
    print_out(columns((value.key, value.text, value.origin) for value in checked.values))
    return 0
