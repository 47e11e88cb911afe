"""Runs one command against several nodes or groups, continuing past failures and reporting each one.

A single target fails with its own error. With several, exit code 7 means that some succeeded.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence

from infctl.cli.confirmation import Risk
from infctl.cli.progress import parse_target
from infctl.client.state.read import read_prefixes
from infctl.domain.errors import InfctlError, NotFound, PartialFailure, StoreError, UsageError
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl.view.state.gpus import find_gpu
from infctl.view.state.labels import labels_of, nodes_with


def targets_of(words: Sequence[str], *kinds: str) -> list[str]:
    """Expand and deduplicate addresses. Raises UsageError."""
    return list(dict.fromkeys(parse_target(word, *kinds) for word in words))


async def select_targets(store: Store, keys: Keys, targets: list[str], labels: str) -> list[str]:
    """Return `targets` with each GPU as gpu/NODE/PCI, or the nodes that match `labels`.

    Raises NotFound, or UsageError unless exactly one is set.
    """
    if bool(targets) == bool(labels):
        raise UsageError("name a target or pass -l KEY=VALUE" + (", not both" if labels else ""))
    if any(target.startswith("gpu/") for target in targets):
        snapshot = await read_prefixes(store, keys, ("nodes",))
        targets = [find_gpu(snapshot, t).slot if t.startswith("gpu/") else t for t in targets]
    if targets:
        return list(dict.fromkeys(targets))
    nodes = nodes_with(await read_prefixes(store, keys, ("nodes",)), labels_of(labels))
    if not nodes:
        raise NotFound(f"no node matches {labels}", hint="infctl get nodes -o wide")
    return [f"node/{name}" for name in nodes]


def risk_of(targets: Sequence[str], labels: str) -> Risk:
    """Rate a low-risk change: it needs a prompt only if a label selector matched several nodes."""
    return Risk.MEDIUM if labels and len(targets) > 1 else Risk.LOW


def confirmation_word(targets: Sequence[str]) -> str:
    """Return the word that confirms the change: the only target, or `all`."""
    return targets[0] if len(targets) == 1 else "all"


async def run_each(
    targets: Sequence[str], work: Callable[[str], Awaitable[None]], *, stop_on: type[InfctlError] = StoreError
) -> None:
    """Run `work` on each target in turn, stopping at the first error of type `stop_on`. Raises the combined errors."""
    errors: dict[str, InfctlError] = {}
    for index, target in enumerate(targets):
        try:
            await work(target)
        except InfctlError as error:
            errors[target] = error
            if isinstance(error, stop_on):
                errors |= {skipped: InfctlError("not attempted") for skipped in targets[index + 1 :]}
                break
    raise_combined(errors, len(targets))


async def run_concurrently(work: Mapping[str, Awaitable[None]]) -> None:
    """Await the work for all targets concurrently. Raises the combined errors."""
    outcomes = await asyncio.gather(*work.values(), return_exceptions=True)
    errors: dict[str, InfctlError] = {}
    for target, outcome in zip(work, outcomes, strict=True):
        if isinstance(outcome, InfctlError):
            errors[target] = outcome
        elif outcome is not None:
            raise outcome
    raise_combined(errors, len(work))


def raise_combined(errors: Mapping[str, InfctlError], total: int) -> None:
    """Raise the errors, if any, as one. `total` is the number of targets."""
    if not errors:
        return
    first = next(iter(errors.values()))
    if total == 1:
        raise first
    lines = [e.message if target in e.message else f"{target}: {e.message}" for target, e in errors.items()]
    if len(errors) < total:
        raise PartialFailure("\n".join(lines), reason=first.reason, hint=first.hint)
    raise type(first)("\n".join(lines), reason=first.reason, hint=first.hint)
