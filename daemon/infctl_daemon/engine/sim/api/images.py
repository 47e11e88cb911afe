"""Expand the image placeholders of a prompt, as a vision model's processor does."""

import base64
import hashlib
import io
from itertools import cycle, islice
from math import ceil
from typing import Any

from infctl_daemon.engine.sim.api.validation import Limits, Refused
from infctl_daemon.engine.sim.model import IMAGE

PATCH = 28  # pixels on each side of the square that becomes one token
MAX_ASPECT = 200


def with_images(body: dict[str, Any], limits: Limits) -> dict[str, Any]:
    """Return the body with ids that depend on its images. A text-only model ignores them. Raises `Refused`."""
    image_data = body.get("image_data")
    if not image_data or len(placeholder := limits.encode(IMAGE)) != 1:
        return body
    images = image_data if isinstance(image_data, list) else [image_data]
    ids = body.get("input_ids") or limits.encode(body["text"])
    if (placeholders := ids.count(placeholder[0])) != len(images):
        raise Refused(f"Prompt has {placeholders} image placeholders but {len(images)} image inputs were provided")
    expanded = (_image_tokens(image, limits) for image in images)
    input_ids: list[int] = []
    for token in ids:
        input_ids += next(expanded) if token in placeholder else [token]
    return {**body, "input_ids": input_ids}


def _image_tokens(url: Any, limits: Limits) -> list[int]:
    import PIL.Image  # late: it would slow down every start

    try:
        data = base64.b64decode(str(url).rpartition(",")[2])
        width, height = PIL.Image.open(io.BytesIO(data)).size
    except (OSError, ValueError) as error:
        raise Refused(f"Could not decode image: {error}") from None
    if max(width, height) > MAX_ASPECT * min(width, height):
        raise Refused(f"absolute aspect ratio must be smaller than {MAX_ASPECT}")
    ids = limits.encode(hashlib.sha256(data).hexdigest())
    return list(islice(cycle(ids), ceil(width / PATCH) * ceil(height / PATCH)))
