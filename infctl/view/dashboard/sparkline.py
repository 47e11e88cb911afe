"""Sparklines and usage bars."""

from collections.abc import Sequence

BARS = "▁▂▃▄▅▆▇█"
FULL = "█"
EMPTY = "░"


def spark(values: Sequence[float], width: int) -> str:
    """Draw the last `width` values, scaled to the highest; 0 is blank."""
    recent = list(values)[-width:] if width > 0 else []
    highest = max(recent, default=0.0)
    if highest <= 0:
        return ""
    return "".join(BARS[min(7, int(value / highest * 7.999))] if value > 0 else " " for value in recent)


def bar(share: float, width: int) -> str:
    """Draw a usage bar such as `████░░░░`."""
    full = round(max(0.0, min(1.0, share)) * width)
    return FULL * full + EMPTY * (width - full)
