"""Turns `--image` and `--mount` into keys of the pool's template."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from infctl.domain.engine.mounts import parse_mount
from infctl.domain.errors import UsageError


def add_image(template: dict[str, Any], notes: list[str], image: str, mounts: Sequence[str]) -> None:
    """Run the engines from `image`, without the shell's variables that name paths on the host. Raises UsageError."""
    try:
        parsed = [parse_mount(text if text.startswith("/") else f"{os.getcwd()}/{text}") for text in mounts]
    except ValueError as error:
        raise UsageError(f"--mount: {error}") from None
    template |= {"image": image, "mounts": list(map(str, parsed))}
    for name, value in list(template["env"].items()):
        names_path = value.startswith("/") or name in ("PYTHONPATH", "LD_PRELOAD")
        if names_path and not any(Path(value).is_relative_to(mount.target) for mount in parsed):
            del template["env"][name]
            notes.append(f"{name} is not passed to the engine: its path is in no --mount")
