"""Object kinds and their aliases. Shell completion loads this module, so it must stay cheap to import."""

from enum import StrEnum
lazy import difflib


class Kind(StrEnum):
    NODE = "node"
    GPU = "gpu"
    POOL = "pool"
    GROUP = "group"
    ENDPOINT = "endpoint"
    STREAM = "stream"
    GATEWAY = "gateway"
    EVENT = "event"
    VERDICT = "verdict"
    MODEL = "model"

    @property
    def plural(self) -> str:
        return f"{self.value}s"

    @property
    def title(self) -> str:  # type: ignore[override]
        """The spelling used in documents, such as `Node`."""
        return self.value.capitalize()


_ALIASES = {
    "no": Kind.NODE,
    "host": Kind.NODE,
    "hosts": Kind.NODE,
    "p": Kind.POOL,
    "g": Kind.GROUP,
    "worker": Kind.GROUP,
    "workers": Kind.GROUP,
    "ep": Kind.ENDPOINT,
    "s": Kind.STREAM,
    "request": Kind.STREAM,
    "requests": Kind.STREAM,
    "gw": Kind.GATEWAY,
    "frontend": Kind.GATEWAY,
    "ev": Kind.EVENT,
}

WORDS: dict[str, Kind] = {**{k.value: k for k in Kind}, **{k.plural: k for k in Kind}, **_ALIASES}


def nearest(word: str, known: list[str]) -> str:
    """Return the closest known word, or ""."""
    matches = difflib.get_close_matches(word.lower(), known, n=1, cutoff=0.6)
    return matches[0] if matches else ""
