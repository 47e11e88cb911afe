"""Tracing settings from flags, environment and configuration file. Tracing is off without an endpoint."""

import argparse
import os
from dataclasses import dataclass
from importlib.util import find_spec
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from infctl.domain.errors import ConfigError

if TYPE_CHECKING:
    from infctl.config.daemons.effective import Value
    from infctl.config.daemons.gateway import GatewayConfig

# configuration key: the argument that overrides it
FLAGS = {"traces.endpoint": "traces_endpoint", "traces.ratio": "traces_ratio"}
PATH = "/v1/traces"
OFF = "off"
TRACES_VARIABLE = "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"
BASE_VARIABLE = "OTEL_EXPORTER_OTLP_ENDPOINT"


@dataclass(frozen=True, slots=True)
class TraceSettings:
    """`endpoint` is the collector's full URL; `ratio` samples requests that arrive without a trace context."""

    endpoint: str
    ratio: float


def add_trace_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--traces-endpoint",
        metavar="URL",
        help=f"send traces to this OTLP/HTTP collector (or set {BASE_VARIABLE}); {OFF} disables tracing",
    )
    parser.add_argument(
        "--traces-ratio",
        type=float,
        metavar="SHARE",
        help="sampling ratio for requests without a traceparent, 0 to 1 (default 1)",
    )


def find_traces(arguments: argparse.Namespace, config: GatewayConfig) -> TraceSettings | None:
    """Merge the file, environment and flags; return None if tracing is off. Raises ConfigError."""
    endpoint = arguments.traces_endpoint
    origin = "--traces-endpoint"
    if endpoint is None:
        endpoint, origin = _read_environment()
    if not endpoint:
        endpoint = config.traces.endpoint
        origin = "traces.endpoint"
    ratio = arguments.traces_ratio
    if ratio is None:
        ratio = config.traces.ratio
    if not 0 <= ratio <= 1:
        raise ConfigError(f"--traces-ratio: expected a number from 0 to 1, got {ratio:g}")
    if endpoint in ("", OFF):
        return None
    settings = TraceSettings(_full_url(endpoint, origin), ratio)
    if not _has_opentelemetry():
        raise ConfigError(
            f"{origin} enables tracing, but OpenTelemetry is not installed",
            hint=f"reinstall infctl with its otel extra (docs/start/install.md), or pass --traces-endpoint {OFF}",
        )
    return settings


def trace_values(arguments: argparse.Namespace) -> list[Value]:
    """Return the values that the environment overrides, for `check-config`."""
    from infctl.config.daemons.effective import Value

    endpoint, origin = _read_environment()
    return [Value("traces.endpoint", endpoint, origin)] if endpoint and arguments.traces_endpoint is None else []


def _read_environment() -> tuple[str, str]:
    for name in (TRACES_VARIABLE, BASE_VARIABLE):
        if endpoint := os.environ.get(name, "").strip():
            return endpoint, name
    return "", BASE_VARIABLE


def _full_url(endpoint: str, origin: str) -> str:
    """Return the full URL. Only the traces-specific variable holds one; the rest give a base. Raises ConfigError."""
    try:
        url = urlsplit(endpoint)
        # reading `port` raises ValueError if it is not a valid number
        is_valid = url.scheme in ("http", "https") and url.hostname and (url.port or True)
    except ValueError:
        is_valid = False
    if not is_valid:
        raise ConfigError(
            f"{origin}: {endpoint[:200]!r} is not an http:// or https:// URL", hint="http://collector:4318"
        )
    if url.username is not None or url.password is not None:
        raise ConfigError(f"{origin}: the URL must not contain credentials", hint="set OTEL_EXPORTER_OTLP_HEADERS")
    return endpoint if origin == TRACES_VARIABLE or url.path.endswith(PATH) else endpoint.rstrip("/") + PATH


def _has_opentelemetry() -> bool:
    """Return whether OpenTelemetry is installed, without loading it."""
    try:
        return all(map(find_spec, ("opentelemetry.sdk", "opentelemetry.exporter.otlp.proto.http")))
    except ModuleNotFoundError:
        return False
