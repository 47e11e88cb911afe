"""Turns the ledger's storage failures into client errors."""

from collections.abc import Iterator
from contextlib import contextmanager

from infctl.domain.errors import StoreDenied, StoreError
from infctl.domain.request.events import ErrorType
from infctl.store.codec import BadRecord
from infctl_daemon.gateway.errors import ClientError

FULL_RETRY_AFTER = 60


class LedgerFull(ClientError):
    def __init__(self, reason: str) -> None:
        message = f"the tool ledger is full: {reason}"
        super().__init__(ErrorType.OVERLOADED, message, code="tool_ledger_full", retry_after=FULL_RETRY_AFTER)


@contextmanager
def ledger_errors() -> Iterator[None]:
    try:
        yield
    except StoreDenied:
        message = "the gateway's etcd role has no access to the tool ledger; an admin must run infctl auth init again"
        raise ClientError(ErrorType.UNAVAILABLE, message) from None
    except StoreError as error:
        message = f"the tool ledger needs etcd, which is unavailable: {error.message}"
        raise ClientError(ErrorType.UNAVAILABLE, message) from None
    except BadRecord as error:
        raise ClientError(ErrorType.INTERNAL, f"the call's record is unreadable: {error.message}") from None
