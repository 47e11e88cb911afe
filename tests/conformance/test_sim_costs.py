"""The simulator's KV memory limit and its timing model."""

import time
from pathlib import Path

import httpx
from tokenizers import Tokenizer

from infctl_daemon.engine.sim.model import write_model
from tests.conformance.sims import BODY, GREEDY, Start
from tests.support.clients.frames import parse_frames


def test_memory_that_is_full_retracts_and_nothing_is_lost(start_sim: Start):
    """Three streams of 60 tokens do not fit into 150: some wait again, their clients see a pause and every token."""
    sim = start_sim("--max-total-tokens", "150")
    free = start_sim()
    body = {"input_ids": [[300 + i, 301, 302] for i in range(3)], "sampling_params": GREEDY}  # they start together
    actual, expected = (httpx.post(engine.url + "/generate", json=body, timeout=30).json() for engine in (sim, free))
    assert [g["output_ids"] for g in actual] == [e["output_ids"] for e in expected]
    assert sum(g["meta_info"]["num_retractions"] for g in actual) > 0


def test_prompt_longer_than_the_memory_is_refused(start_sim: Start):
    sim = start_sim("--max-total-tokens", "100")
    for length, expected in ((94, 200), (95, 400)):
        body = {"input_ids": [300] * length, "sampling_params": {**GREEDY, "max_new_tokens": 2}}
        answer = httpx.post(sim.url + "/generate", json=body, timeout=20)
        assert answer.status_code == expected, length


def test_speculative_reserve_limits_request_length(start_sim: Start):
    sim = start_sim("--max-total-tokens", "100", "--speculative-algorithm", "EAGLE", "--sim-decode-seconds", "0")
    for max_new, expected in ((6, 200), (7, 400)):
        body = {"input_ids": [300] * 90, "sampling_params": {**GREEDY, "max_new_tokens": max_new}}
        assert httpx.post(sim.url + "/generate", json=body, timeout=20).status_code == expected, max_new


def test_a_step_costs_more_in_a_large_batch(start_sim: Start):
    sim = start_sim("--sim-decode-seconds", "0", "--sim-decode-seconds-each", "0.01")

    body = {"input_ids": [300], "sampling_params": {**GREEDY, "max_new_tokens": 20, "n": 8}}
    began = time.monotonic()
    assert httpx.post(sim.url + "/generate", json=body, timeout=60).status_code == 200
    assert time.monotonic() - began > 1.4, "a step of eight takes 0.08 s: 19 of them are no sooner over on any machine"


async def test_several_tokens_a_turn_are_frames_of_their_own(start_sim: Start):
    sim = start_sim("--sim-steps-per-turn", "5")
    plain = start_sim()
    body = {**BODY, "sampling_params": {**GREEDY, "max_new_tokens": 23}}
    frames: dict[str, list[list[int]]] = {}
    for engine in (sim, plain):
        async with httpx.AsyncClient(timeout=20) as client:
            response = await client.post(engine.url + "/generate", json=body)
        frames[engine.url] = [frame["output_ids"] for frame in parse_frames(response.text)]
    assert frames[sim.url] == frames[plain.url]
    assert len(frames[sim.url]) == 23


def test_truncation_in_the_tokenizer_file_does_not_shorten_a_prompt(start_sim: Start, tmp_path: Path):
    write_model(tmp_path)
    tokenizer = Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    tokenizer.enable_truncation(4)
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    sim = start_sim("--model-path", str(tmp_path))
    assert httpx.post(sim.url + "/tokenize", json={"prompt": " the" * 10}, timeout=20).json()["count"] == 10
