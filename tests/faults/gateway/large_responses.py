"""Stored responses with large inputs, and the flags of a simulated engine that accepts them."""

import os

SIM = ("--sim-load-seconds", "0", "--sim-prefill-rate", "100000000", "--max-total-tokens", "8000000")


async def respond(cluster, url, name, items, **fields):
    body = {"model": "tiny", "input": items, "max_output_tokens": 16, **fields}
    response = await cluster.http.post(f"{url}/v1/responses", json=body, headers={"x-api-key": name})
    assert response.status_code == 200, response.text
    return response.json()["id"]


def make_large_input(size):
    """Return items that are large in the store, but cost no time to tokenise."""
    return [{"role": "user", "content": "Hello", "id": os.urandom(size // 2).hex()}]
