"""The outcomes of a tool call other than a result. See `docs/clients/tools.md`."""

from typing import Any

from infctl.domain.errors import InfctlError


class ToolError(InfctlError):
    """`key` is the call's idempotency key."""

    def __init__(self, message: str, key: str = "") -> None:
        super().__init__(message)
        self.key = key


class ToolFailed(ToolError):
    """Raised by a tool to record a definite failure, and then to every caller of that call."""


class ToolOutcomeUnknown(ToolError):
    """An earlier run may have taken effect, so the tool was not run again."""

    hint = "find out what happened, then run infctl tools resolve"


class ToolResultOmitted(ToolError):
    """An earlier run succeeded, but its result was too large to record, not JSON, or lost in a restore."""


class ToolResultNotRecorded(ToolError):
    """The tool returned `result`, but the ledger was unreachable or had given the call to someone else."""

    def __init__(self, message: str, key: str, result: Any) -> None:
        super().__init__(message, key)
        self.result = result
