"""Validated field types shared by several documents."""

import re
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BeforeValidator, Field

from infctl.config.validation.check import Name, Part
from infctl.domain.engine.flags import refusal
from infctl.domain.engine.hub import repo_of
from infctl.domain.engine.mounts import parse_mount

PORT_STEP = 300  # an engine's derived ports lie within this range

_INDEX = re.compile(r"0|[1-9][0-9]{0,2}")
_IMAGE = re.compile(r"(\w[\w.-]*(:\d+)?/)?[a-z0-9][a-z0-9._/-]*(:\w[\w.-]*)?(@sha256:[0-9a-f]{64})?", re.ASCII)
_UUID = re.compile(r"(GPU|MIG)-[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def _check_no_nul(text: str) -> str:
    if "\0" in text:
        raise ValueError("contains a NUL character")
    return text


def _check_absolute(text: str) -> str:
    if text and not text.startswith("/"):
        raise ValueError(f"must be an absolute path on the node, not {text!r}")
    return _check_no_nul(text)


def _check_model_path(text: str) -> str:
    if not text.startswith("/") and repo_of(text) is None:
        raise ValueError(f"must be an absolute path on the node or a Hugging Face id (owner/name[@ref]), not {text!r}")
    return _check_no_nul(text)


def _check_image_name(text: str) -> str:
    if text and not _IMAGE.fullmatch(text):
        raise ValueError(f"must be [REGISTRY/]NAME[:TAG][@sha256:DIGEST], not {text!r}")
    return text


def _check_mount(text: str) -> str:
    parse_mount(text)
    return text


def _check_engine_arg(text: str) -> str:
    if reason := refusal(text):
        raise ValueError(reason)
    return _check_no_nul(text)


def _index_to_text(value: Any) -> Any:
    """Accept an index written as a number."""
    return str(value) if isinstance(value, int) and not isinstance(value, bool) else value


def _check_gpu_name(text: str) -> str:
    if not (_INDEX.fullmatch(text) or _UUID.fullmatch(text)):
        raise ValueError(f"{text!r} is neither an index nor a full UUID (GPU-… or MIG-…, as nvidia-smi -L prints it)")
    return text


def _check_port(port: int) -> int:
    if port and not 1024 <= port <= 65535 - PORT_STEP:
        raise ValueError(f"must be 0 (chosen by the daemon) or from 1024 to {65535 - PORT_STEP}, not {port}: "
                         f"the group uses {PORT_STEP} consecutive ports")  # fmt: skip
    return port


def _check_served_model(model: str) -> str:
    if ":" in model:
        raise ValueError(f"{model!r} must not contain ':', which the engine reads as base:adapter")
    return model


def is_index(gpu: str) -> bool:
    return _INDEX.fullmatch(gpu) is not None


AbsolutePath = Annotated[str, AfterValidator(_check_absolute)]
ModelPath = Annotated[str, Field(min_length=1), AfterValidator(_check_model_path)]
ImageName = Annotated[str, Field(max_length=512), AfterValidator(_check_image_name)]
MountText = Annotated[str, AfterValidator(_check_mount)]
LogLevel = Literal["debug", "info", "warning", "error"]
EngineArg = Annotated[str, AfterValidator(_check_engine_arg)]
PlainText = Annotated[str, AfterValidator(_check_no_nul)]
Gpu = Annotated[str, BeforeValidator(_index_to_text), AfterValidator(_check_gpu_name)]
Port = Annotated[int, AfterValidator(_check_port)]
ServedModel = Annotated[str, Field(min_length=1), AfterValidator(_check_served_model)]
Seconds = Annotated[float, Field(ge=0)]
SomeSeconds = Annotated[float, Field(gt=0)]
Size = Annotated[int, Field(ge=1, le=1024)]


class Metadata(Part):
    """The document's name."""

    name: Name
