"""The demo driver's own HTTP requests: admin calls, and background traffic that shows whether new work still reaches
the dead launch.
"""

import asyncio
from dataclasses import dataclass

import httpx

from infctl.client.local.plan import MODEL


@dataclass(slots=True)
class RequestCounts:
    sent: int = 0
    served: int = 0


async def send_small_requests(url: str, interval: float, counts: RequestCounts) -> None:
    """Send a one-token request every `interval` seconds until cancelled, and count the responses."""
    body = {"model": MODEL, "prompt": "Say", "max_tokens": 1, "temperature": 0}
    async with httpx.AsyncClient(base_url=url, timeout=30.0, trust_env=False) as http:

        async def send_request() -> None:
            counts.sent += 1
            try:
                response = await http.post("/v1/completions", json=body)
            except httpx.HTTPError:
                return
            if response.status_code == 200:
                counts.served += 1

        running: set[asyncio.Task[None]] = set()
        try:
            while True:
                task = asyncio.create_task(send_request())
                running.add(task)
                task.add_done_callback(running.discard)
                await asyncio.sleep(interval)
        finally:
            if running:
                await asyncio.wait(running, timeout=5.0)
            for task in list(running):
                task.cancel()


async def flush_cache(url: str, api_key: str) -> bool:
    """Flush an engine's KV cache, retrying because it refuses while requests are running."""
    headers = {"authorization": f"Bearer {api_key}"}
    async with httpx.AsyncClient(timeout=10.0, trust_env=False, headers=headers) as http:
        for _ in range(10):
            try:
                if (await http.post(f"{url}/flush_cache")).status_code == 200:
                    return True
            except httpx.HTTPError:
                return False
            await asyncio.sleep(0.5)
    return False


async def fetch_dispatches(admin: str) -> dict[str, tuple[int, float]]:
    """Return (requests sent, epoch ms of the last) by launch; empty if the gateway does not respond."""
    try:
        async with httpx.AsyncClient(timeout=5.0, trust_env=False) as http:
            launches = (await http.get(f"{admin}/v1/launches")).json()
        return {k: (int(v["dispatched"]), float(v["last_dispatch_at_ms"])) for k, v in launches.items()}
    except httpx.HTTPError, ValueError, KeyError, TypeError:
        return {}
