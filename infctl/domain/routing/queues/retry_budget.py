"""A gateway's budget for retrying rejected requests: its share of a cluster-wide rate, with a floor (R8).

Up to five gateways together retry as often as one alone; each further one adds its floor. A gateway that does not know
the number of its peers gets only the floor.
"""

MIN_RATE = 0.2  # retries per second, so that each of many gateways can still retry now and then
CLUSTER_RATE = 1.0  # for all gateways together: enough for stray refusals, and too little to add to an overload
BURST_SECONDS = 20.0  # of budget that can be saved up, since refusals come in bursts
OF_ADMITTED = 0.05  # retries earned per admitted request, so that they add at most a twentieth to the load


def allowed(gateways: int) -> tuple[float, float]:
    """Return one gateway's retry rate and burst; `gateways` is 0 if unknown."""
    rate = max(MIN_RATE, CLUSTER_RATE / gateways) if gateways else MIN_RATE
    return rate, rate * BURST_SECONDS
