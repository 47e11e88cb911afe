"""The exception hierarchy. Every error has a stable reason, a hint, an exit code, and says whether a retry can help.

InfctlError
├─ UsageError · ConfigError                         exit 2
├─ NotFound                                         exit 5
├─ Conflict                                         exit 6
├─ PermissionDenied                                 exit 77
├─ StoreError                                       exit 3
│  ├─ StoreUnavailable   any unrecognised failure; never a reason to fence (R5)
│  │  ├─ RequestStoreUnavailable   the same of Valkey
│  │  └─ StoreDenied     permission denied: an outage for daemons, exit 77 in the CLI
│  ├─ LeaseLost          definite: the lease no longer exists
│  ├─ Compacted          definite: the revision is no longer available
│  └─ StoreFull          definite: NOSPACE; deletes still work
├─ EngineError                                      exit 1
│  ├─ StartFailed · NotReady · Rejected · Crashed
├─ NodeUnreachable                                  exit 1
├─ DeadlineExceeded                                 exit 4
├─ PartialFailure                                   exit 7
└─ InvariantBroken       a bug in infctl            exit 70
"""


class InfctlError(Exception):
    """Base class of all errors that infctl raises deliberately."""

    reason = "Error"
    hint = ""
    recoverable = False
    exit_code = 1

    def __init__(self, message: str, *, reason: str | None = None, hint: str | None = None) -> None:
        super().__init__(message)
        self.message = message
        if reason is not None:
            self.reason = reason
        if hint is not None:
            self.hint = hint


class UsageError(InfctlError):
    """The command line is invalid."""

    reason = "Usage"
    exit_code = 2


class ConfigError(InfctlError):
    """A file has invalid values; the message lists each with its file, line and key."""

    reason = "InvalidConfig"
    exit_code = 2


class NotFound(InfctlError):
    reason = "NotFound"
    exit_code = 5


class Conflict(InfctlError):
    """A precondition failed or a concurrent change won. Retrying is safe."""

    reason = "Conflict"
    recoverable = True
    exit_code = 6


class PermissionDenied(InfctlError):
    reason = "PermissionDenied"
    exit_code = 77


class StoreError(InfctlError):
    store = "etcd"  # for messages
    reason = "StoreError"
    exit_code = 3


class StoreUnavailable(StoreError):
    """The outcome is unknown: a write may or may not have been applied. Never a reason to fence."""

    reason = "StoreUnavailable"
    recoverable = True
    hint = "is etcd running and reachable? infctl looks at --endpoints, INFCTL_ENDPOINTS, then the context"


class RequestStoreUnavailable(StoreUnavailable):
    """Valkey or Redis, in which gateways keep request data, cannot be used."""

    store = "the request store"
    reason = "RequestStoreUnavailable"
    hint = "is the request store running, and reachable from this host?"


class StoreDenied(StoreUnavailable):
    """etcd denied the operation, which says nothing about any lease or key."""

    reason = "StorePermissionDenied"
    hint = "the etcd user is the client certificate's CN; grant it a role with infctl auth init"
    exit_code = 77


class LeaseLost(StoreError):
    """The store confirmed that the lease no longer exists."""

    reason = "LeaseLost"


class Compacted(StoreError):
    """The requested revision was compacted; list again. `compact_revision` is the oldest one available."""

    reason = "Compacted"
    recoverable = True

    def __init__(self, message: str, *, compact_revision: int = 0) -> None:
        super().__init__(message)
        self.compact_revision = compact_revision


class StoreFull(StoreError):
    """etcd's space alarm (NOSPACE): puts and new leases are refused, deletes work."""

    reason = "StoreFull"
    hint = "compact, defragment and disarm the alarm: etcdctl alarm list"


class EngineError(InfctlError):
    reason = "EngineError"


class StartFailed(EngineError):
    reason = "StartFailed"
    recoverable = True


class NotReady(EngineError):
    reason = "NotReady"
    recoverable = True


class Rejected(EngineError):
    """The engine rejected the request."""

    reason = "Rejected"


class Crashed(EngineError):
    reason = "Crashed"
    recoverable = True


class NodeUnreachable(InfctlError):
    """A node's daemon does not respond; its engines may still be running."""

    reason = "NodeUnreachable"
    recoverable = True


class DeadlineExceeded(InfctlError):
    """A wait timed out; the operation may still be running."""

    reason = "DeadlineExceeded"
    recoverable = True
    exit_code = 4


class PartialFailure(InfctlError):
    reason = "PartialFailure"
    exit_code = 7


class InvariantBroken(InfctlError):
    """An internal invariant was violated: a bug in infctl."""

    reason = "InvariantBroken"
    exit_code = 70
