"""Dashboard actions. Each runs exactly the `infctl` command shown, so it has the same checks and audit record.

Invariants: no action is bound to a bare letter, and none runs before a dialog has named its targets.
"""

import shlex
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from infctl.view.kinds import Kind


@dataclass(frozen=True, slots=True)
class Action:
    """An `infctl` command that can be run on selected objects of the given `kinds`."""

    key: str
    command: tuple[str, ...]
    label: str
    kinds: frozenset[Kind]
    effect: str  # one sentence on its effect
    has_dry_run: bool = False
    combines: frozenset[Kind] = frozenset()  # one invocation takes all targets, so its dry run shows their joint effect
    irreversible_for: frozenset[Kind] = frozenset()  # for these kinds, the name must be typed
    button: str = ""  # button text, if not the label
    needs_reason: bool = False


_NODE = Kind.NODE
_GROUP = Kind.GROUP
_STREAM = Kind.STREAM
ACTIONS = (
    Action("ctrl+d", ("drain",), "drain", frozenset({_NODE, _GROUP}),
           "Running streams finish or migrate, then it stays stopped until it is undrained.", has_dry_run=True,
           combines=frozenset({_NODE, _GROUP})),
    Action("ctrl+u", ("undrain",), "undrain", frozenset({_NODE, _GROUP}),
           "Cancels the drain and restarts whatever it stopped."),
    Action("ctrl+o", ("cordon",), "cordon", frozenset({_NODE}),
           "Blocks new launches on the node; running groups are not affected."),
    Action("ctrl+n", ("uncordon",), "uncordon", frozenset({_NODE}), "Allows new launches again."),
    Action("ctrl+r", ("restart",), "restart", frozenset({_GROUP}),
           "Streams finish or migrate as in a drain, then the group restarts.", has_dry_run=True,
           combines=frozenset({_GROUP})),
    Action("ctrl+g", ("bump",), "bump", frozenset({_GROUP}),
           "Fences the current launch at once, even if its daemon is down. Streams migrate and the group restarts.",
           has_dry_run=True, combines=frozenset({_GROUP})),
    Action("ctrl+t", ("migrate",), "migrate", frozenset({_STREAM, _GROUP, _NODE}),
           "Streams continue on another group from their next token.", has_dry_run=True, combines=frozenset({_STREAM})),
    Action("ctrl+x", ("cancel",), "cancel", frozenset({_STREAM, _GROUP, _NODE}),
           "Stops the streams; their clients receive the error `cancelled`.", has_dry_run=True,
           combines=frozenset({_STREAM}), irreversible_for=frozenset({_GROUP, _NODE}), button="Cancel streams"),
    Action("ctrl+k", ("gpu", "clear"), "clear findings", frozenset({Kind.GPU}),
           "Closes the GPU's findings. A fault that persists is detected again.", needs_reason=True),
)  # fmt: skip
BY_KEY = {action.key: action for action in ACTIONS}


def to_type(action: Action, kind: Kind, targets: Sequence[str]) -> str:
    """Return the text to type as confirmation: the name, the number of targets, or "" if the button is enough."""
    if kind not in action.irreversible_for:
        return ""
    return targets[0].partition("/")[2] if len(targets) == 1 else str(len(targets))


def commands(
    action: Action, kind: Kind, targets: Sequence[str], cluster: Iterable[str], reason: str = ""
) -> list[tuple[str, ...]]:
    """Return the argument lists of the confirmed commands. `cluster` holds the cluster selection flags."""
    reason_flags = ("-m", reason) if reason else ()
    needs_name = kind in action.irreversible_for
    command_lines = []
    for names in _batch(action, kind, targets):
        confirmation = ("--confirm", names[0]) if needs_name else ("--yes",)
        command_lines.append((*action.command, *names, *reason_flags, *confirmation, *cluster))
    return command_lines


def plans(action: Action, kind: Kind, targets: Sequence[str], cluster: Iterable[str]) -> list[tuple[str, ...]]:
    """Return the argument lists of the action's dry runs, if it has any."""
    if not action.has_dry_run:
        return []
    return [(*action.command, *names, "--dry-run", *cluster) for names in _batch(action, kind, targets)]


def _batch(action: Action, kind: Kind, targets: Sequence[str]) -> list[tuple[str, ...]]:
    return [tuple(targets)] if kind in action.combines else [(target,) for target in targets]


def line(arguments: Iterable[str]) -> str:
    """Format arguments as a shell command."""
    return shlex.join(("infctl", *arguments))
