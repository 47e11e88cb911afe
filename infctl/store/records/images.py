"""Records about engines' container images (ADR 24)."""

import msgspec

from infctl.store.codec import Record


class ImageSpec(msgspec.Struct, frozen=True, kw_only=True):
    """`python` is a path inside the image, or "" for its `python3`. `mounts` are as `parse_mount` reads them."""

    name: str
    python: str = ""
    mounts: list[str] = msgspec.field(default_factory=list)


class ImageDigest(Record, frozen=True, kw_only=True):
    """`pools/<p>/images/<template hash>@<name>`, written once: what an image's name means in one revision.

    `reference` is `repository@digest`, or "" for an image that was never in a registry.
    """

    id: str
    reference: str = ""


class PullStatus(msgspec.Struct, frozen=True, kw_only=True):
    """How far a node is with the images and weights of a pool's newest revision. Without a `message`, it has them."""

    template_hash: str
    message: str = ""
    has_failed: bool = False
    is_refused: bool = False  # the weights do not exist or do not fit
