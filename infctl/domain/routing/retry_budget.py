"""A gateway's budget for retrying rejected requests: its share of a cluster-wide rate, with a floor (R8).

Up to five gateways together retry as often as one alone; each further one adds its floor. A gateway that does not know
the number of its peers gets only the floor.
"""

from __future__ import annotations

FLOOR = 0.2  # retries per second
TOTAL = 1.0  # for all gateways together
SECONDS = 20.0  # of budget that can be saved up
OF_ADMITTED = 0.05  # retries earned per admitted request


def allowed(gateways: int) -> tuple[float, float]:
    """Return one gateway's retry rate and burst; `gateways` is 0 if unknown."""
    rate = max(FLOOR, TOTAL / gateways) if gateways else FLOOR
    return rate, rate * SECONDS
