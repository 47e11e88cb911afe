"""Limits the requests sent to a worker that reports KV cache pressure.

A few long outputs can fill the cache. A decode worker then rejects nothing: it queues requests while their prompts
occupy the prefill worker. So new requests wait at the gateway until that queue drains, then ramp up gradually.
"""


def limit(before: int | None, load: int, capacity: int, *, cramped: bool) -> int | None:
    """Return the request limit until the next poll; None if the worker's `capacity` applies."""
    step = 1 + load // 8
    if cramped:
        return max(1, load - step)
    if before is None or load + step >= capacity:
        return None
    return load + step
