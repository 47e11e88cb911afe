"""A conversation whose last response was lost with its gateway."""

import httpx
import pytest

from tests.support.clients.frames import aiter_frames
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import running


@pytest.mark.simulated
async def test_next_turn_gets_previous_response_not_found(tmp_path):
    async with running(tmp_path, ["a"], tp=1) as cluster, httpx.AsyncClient(trust_env=False, timeout=60) as http:
        owner_url, _ = await cluster.spawn_gateway("owner", "gw2")
        body = {"model": "tiny", "input": "Hello", "stream": True, "ignore_eos": True, "max_output_tokens": 2000}

        async def is_ready():
            return (await http.get(f"{owner_url}/ready")).is_success

        await until(is_ready, 60, "the owner serves")
        async with http.stream("POST", f"{owner_url}/v1/responses", json=body) as stream:
            frames = aiter_frames(stream.aiter_bytes())
            first_event = await anext(frames)
            await until(lambda: cluster.stream(stream.headers["x-infctl-request-id"]), 60, "the stream is recorded")
            cluster.processes["owner"].kill()
            cluster.processes["owner"].wait()
        next_turn = {
            "model": "tiny",
            "input": "And?",
            "previous_response_id": first_event["response"]["id"],
        }
        response = await http.post(f"{cluster.url}/v1/responses", json=next_turn)
        assert response.json()["error"]["code"] == "previous_response_not_found", response.text
