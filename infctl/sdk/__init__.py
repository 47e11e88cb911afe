"""A Python client for infctl gateways, whose streams survive lost connections without gaps or duplicates.

    from infctl.sdk import Client

    client = Client(["http://10.0.0.1:8080", "http://10.0.0.2:8080"])
    for chunk in client.chat(model="qwen", messages=[{"role": "user", "content": "Hello"}]):
        print(chunk.text, end="", flush=True)

`AsyncClient` works the same way with `async for`. Each token is delivered once and in order, and every wait has a
deadline. `client.tool` runs a tool call at most once. See `docs/clients/sdk.md`.
"""

from infctl.sdk.blocking import Client, Stream
from infctl.sdk.calls import Settings
from infctl.sdk.concurrent import AsyncClient, AsyncStream
from infctl.sdk.errors import (
    Cancelled,
    DeadlinePassed,
    GatewayError,
    InternalError,
    InvalidRequest,
    ModelNotFound,
    NoSuchStream,
    NotRecoverable,
    Overloaded,
    Poison,
    StreamConflict,
    ToolCallClaimed,
    ToolConflict,
    Unauthorized,
    Unavailable,
    Unreachable,
)
from infctl.sdk.progress import Chunk
from infctl.sdk.tool_errors import ToolError, ToolFailed, ToolOutcomeUnknown, ToolResultNotRecorded, ToolResultOmitted
from infctl.sdk.tool_run import RUN_AGAIN

__all__ = [
    "RUN_AGAIN",
    "AsyncClient",
    "AsyncStream",
    "Cancelled",
    "Chunk",
    "Client",
    "DeadlinePassed",
    "GatewayError",
    "InternalError",
    "InvalidRequest",
    "ModelNotFound",
    "NoSuchStream",
    "NotRecoverable",
    "Overloaded",
    "Poison",
    "Settings",
    "Stream",
    "StreamConflict",
    "ToolCallClaimed",
    "ToolConflict",
    "ToolError",
    "ToolFailed",
    "ToolOutcomeUnknown",
    "ToolResultNotRecorded",
    "ToolResultOmitted",
    "Unauthorized",
    "Unavailable",
    "Unreachable",
]
