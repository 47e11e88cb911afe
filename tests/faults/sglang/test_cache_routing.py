"""Cache-aware routing on the real SGLang, with default settings."""

import json
import time

import httpx
import pytest

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.timeout(1500)]

NOTES = [f"Shelf {number} holds jars of plum jam." for number in range(8)]  # short turns, which seldom stall an engine


def test_later_turns_stay_with_their_group_and_are_cached(smollm):
    def turn(text, **headers):
        messages.append({"role": "user", "content": text})
        body = {"model": smollm.model, "messages": messages, "max_tokens": 4, "temperature": 0}
        answer = http.post(f"{smollm.url}/v1/chat/completions", json=body, headers=headers).json()
        messages.append({"role": "assistant", "content": answer["choices"][0]["message"]["content"]})
        return answer["usage"]["prompt_tokens"], answer["usage"]["prompt_tokens_details"]["cached_tokens"]

    def count(series):
        lines = http.get(f"{admin}/metrics").text.splitlines()
        return sum(float(line.split()[-1]) for line in lines if "_total{" in line and series in line)

    def wait_for_both_groups():
        """On a busy machine a turn can look like a stall, and so short a chat would then go to the other group."""
        smollm.wait_ready()
        deadline = time.monotonic() + 60
        while 'infctl_gateway_endpoints{state="ready"} 2' not in http.get(f"{admin}/metrics").text:
            assert time.monotonic() < deadline, "the gateway does not see both groups ready"
            time.sleep(0.2)

    (gateway,) = json.loads(smollm.infctl("get", "gateways", "-o", "json"))["items"]
    admin = gateway["status"]["admin"]
    messages = []
    changes = 'outcome="changes"'
    elsewhere = 'group="smollm2-0"'
    with httpx.Client(timeout=300, trust_env=False) as http:
        before = count(changes), count(elsewhere)
        for note in NOTES:
            prompt, _ = turn(note, **{"x-infctl-group": "smollm2-1"})  # by load alone, the other group would be next
        for question in ("What is on shelf 3?", "And on shelf 4?"):
            wait_for_both_groups()
            longer, cached = turn(question)
            assert prompt <= cached < longer
            prompt = longer
        assert count(elsewhere) == before[1]
        deadline = time.monotonic() + 60
        while count(changes) == before[0]:
            assert time.monotonic() < deadline, "SGLang's KV events do not reach the gateway"
            time.sleep(0.2)
