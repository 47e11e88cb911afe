"""Maps phases and states to a severity, which front ends show as a colour."""

from enum import StrEnum


class Tone(StrEnum):
    """A severity; never the only way in which a state is conveyed."""

    GOOD = "good"
    PLAIN = "plain"
    WARN = "warn"
    BAD = "bad"


_GOOD = frozenset({"Ready", "READY", "COMPLETED", "DECODING", "Serving", "ok"})
_WARN = frozenset(
    {"Cordoned", "Draining", "Drained", "Suspect", "Backoff", "MIGRATING", "CANCELLING", "CANCELLED", "Degraded"}
    | {"REFUSED"}
)
_BAD = frozenset({"NotReady", "NotResponding", "FAILED", "Failed", "Unfit", "Unpublished", "lost", "held", "bad"})
_TONES = {
    **dict.fromkeys(_GOOD, Tone.GOOD),
    **dict.fromkeys(_WARN, Tone.WARN),
    **dict.fromkeys(_BAD, Tone.BAD),
}


def tone_of(state: str) -> Tone:
    """Return the tone of a phase or state. A trailing `?` marks a stale value and is a warning."""
    if state.endswith("?"):
        return Tone.WARN
    return _TONES.get(state, Tone.PLAIN)
