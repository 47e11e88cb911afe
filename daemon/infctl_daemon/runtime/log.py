"""Structured logging for the daemons: one JSON object per line on stderr, with `*_at` fields in RFC 3339 UTC.

Fields named like secrets are redacted here. Write errors are ignored, so a full disk cannot crash a daemon.
"""

import contextlib
import logging
import sys
from collections.abc import MutableMapping
from typing import Any, TextIO, cast

from infctl.domain.errors import InfctlError
from infctl_daemon.runtime.memory import hide_module

with hide_module("rich"):  # only used for tracebacks on a terminal
    import structlog

_SECRET_FIELDS = ("api_key", "admin_key", "admin_api_key", "secret", "password", "token_value", "authorization")
_LEVELS = {"debug": 10, "info": 20, "warning": 30, "error": 40}

Logger = structlog.typing.FilteringBoundLogger


def _redact(_logger: Any, _method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    for field in _SECRET_FIELDS:
        if field in event:
            event[field] = "***"
    return event


class _StdlibBridge(logging.Handler):
    """Forwards standard-library log records to structlog."""

    def emit(self, record: logging.LogRecord) -> None:
        log = structlog.get_logger(process=record.name)
        log.log(record.levelno, record.getMessage(), exc_info=record.exc_info)


class _LossyFile:
    """A file wrapper that ignores write errors."""

    def __init__(self, file: TextIO) -> None:
        self._file = file

    def write(self, text: str) -> int:
        with contextlib.suppress(OSError, ValueError):
            self._file.write(text)
        return len(text)

    def flush(self) -> None:
        with contextlib.suppress(OSError, ValueError):
            self._file.flush()


class _Threshold:
    """A log level filter that, unlike a bound logger's level, can change at run time."""

    def __init__(self) -> None:
        self.level = 20

    def __call__(self, _logger: Any, method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
        if _LEVELS.get(method, 40) < self.level:  # "exception" and the like are errors
            raise structlog.DropEvent
        return event


_threshold = _Threshold()
_global_fields: dict[str, str] = {}


def bind_global(**fields: str) -> None:
    """Add these fields to every later log line of this process."""
    _global_fields.update(fields)


def _add_global_fields(_logger: Any, _method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    for name, value in _global_fields.items():
        event.setdefault(name, value)
    return event


def set_level(level: str) -> None:
    """Set the log level. Standard-library loggers never go below warning."""
    _threshold.level = _LEVELS.get(level, 20)
    logging.getLogger().setLevel(max(_threshold.level, logging.WARNING))


def current_level() -> str:
    return logging.getLevelName(_threshold.level).lower()


def is_enabled(level: str) -> bool:
    """Check whether this level is logged, so that callers can skip building expensive lines."""
    return _LEVELS[level] >= _threshold.level


def configure(level: str = "info") -> None:
    """Set up logging for this process: structlog, and the standard library's loggers through it."""
    logging.basicConfig(handlers=[_StdlibBridge()], force=True)
    set_level(level)
    structlog.configure(
        processors=[
            _threshold,
            structlog.contextvars.merge_contextvars,
            _add_global_fields,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True, key="logged_at"),
            structlog.processors.format_exc_info,
            _redact,
            structlog.processors.JSONRenderer(),
        ],
        wrapper_class=structlog.make_filtering_bound_logger(10),
        logger_factory=structlog.WriteLoggerFactory(file=cast("TextIO", _LossyFile(sys.stderr))),
        cache_logger_on_first_use=True,
    )


def error_fields(error: InfctlError) -> dict[str, str]:
    """Return the log fields for an error: message, reason and hint."""
    return {"why": error.message, "reason": error.reason, **({"hint": error.hint} if error.hint else {})}


_RECORD_FIELDS = ("pool", "group", "launch", "generation", "fault_id", "reason")


def record_fields(record: object) -> dict[str, Any]:
    """Return the pool, group, launch and fault fields that are set on `record`."""
    return {name: value for name in _RECORD_FIELDS if (value := getattr(record, name, None))}


def get(process: str, **fields: Any) -> Logger:
    logger: Logger = structlog.get_logger(process=process, **fields)
    return logger
