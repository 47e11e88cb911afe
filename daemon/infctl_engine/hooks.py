"""Keeps a hook from harming a build of SGLang whose functions differ from those that it was written for.

A hook names its parameters as SGLang does, apart from the object of a method. It runs only if those names match.
"""

from __future__ import annotations

import contextlib
import inspect
import pkgutil
import tempfile
from functools import cache
from pathlib import Path
from typing import Any

from infctl_engine.replay import Hooks, Original, log

PACKAGE = "sglang.srt"
NEEDED_BY: dict[str, Hooks] = {}  # the hooks of each capability whose requests get no receipt


def failure_marker(folder: Path, capability: str) -> Path:
    """Return the file, in the launch's temporary directory, which says that a hook of the capability has failed."""
    return folder / f"infctl-failed-{capability}"


def _report_failure(hook: Original) -> None:
    log.exception("infctl: the hook %s has failed", hook.__name__)
    for capability, hooks in NEEDED_BY.items():
        if hook in hooks.values():
            with contextlib.suppress(OSError):
                failure_marker(Path(tempfile.gettempdir()), capability).touch()


def _positional_names(function: Original) -> list[str]:
    parameters = inspect.signature(function).parameters.values()
    return [parameter.name for parameter in parameters if parameter.kind <= parameter.POSITIONAL_OR_KEYWORD]


@cache
def _fits(hook: Original, original: Original) -> bool:
    expected = _positional_names(hook)[2:]
    try:
        return _positional_names(original)[1 : 1 + len(expected)] == expected
    except (TypeError, ValueError):  # compiled code has no signature
        return False


def find_problem(hooks: Hooks) -> str:
    """Return why one of these hooks cannot run in this build, or ""."""
    for target, hook in hooks.items():
        try:
            original = pkgutil.resolve_name(f"{PACKAGE}.{target}")
        except (ImportError, AttributeError):
            return f"this SGLang has no {target}"
        if not _fits(hook, getattr(original, "__func__", original)):
            return f"{target} has other parameters in this SGLang"
    return ""


def if_it_fits(hook: Original) -> Original:
    """Wrap a hook so that it is skipped where SGLang's parameters have changed."""

    def run(original: Original, *args: Any, **kwargs: Any) -> Any:
        return hook(original, *args, **kwargs) if _fits(hook, original) else original(*args, **kwargs)

    return run


def guard(hook: Original) -> Original:
    """As `if_it_fits`. If the hook fails, SGLang's function still runs once, and only its own exceptions pass."""
    has_logged = False

    def run(original: Original, *args: Any, **kwargs: Any) -> Any:
        nonlocal has_logged
        if not _fits(hook, original):
            return original(*args, **kwargs)
        was_called = False
        results = []

        def call_original(*own_args: Any, **own_kwargs: Any) -> Any:
            nonlocal was_called
            was_called = True
            results.append(original(*own_args, **own_kwargs))
            return results[-1]

        try:
            return hook(call_original, *args, **kwargs)
        except Exception:
            if was_called and not results:
                raise
            if not has_logged:  # it may fail at every step
                has_logged = True
                _report_failure(hook)
        return results[-1] if results else original(*args, **kwargs)

    return run
