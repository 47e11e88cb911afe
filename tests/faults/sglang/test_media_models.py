"""Models for which infctl has no code answer through `infctl serve` as they do on SGLang's own route."""

import asyncio
import io
import json
import subprocess
import tomllib
from pathlib import Path

import httpx
import PIL.Image
import PIL.ImageDraw
import pytest

from infctl.adapters.etcd import EtcdStore
from infctl.store.codec import decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord, Secret
from tests.support.clients.frames import iter_frames
from tests.support.clusters.serve import Home, serving
from tests.support.engines.real_engine import SGLANG_PYTHON, fast_python, need_sglang_1
from tests.support.engines.sglang_site.fault_hooks import hold_at
from tests.support.engines.tiny_audio_model import write_audio_model
from tests.support.inputs.images import audio, image, text, user

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.timeout(1500)]

SMOLVLM = "HuggingFaceTB/SmolVLM-256M-Instruct"
CHAT = "/v1/chat/completions"
FLAGS = ("--device", "cpu", "--dtype", "float32", "--enable-multimodal", "--skip-server-warmup")
FLAGS += ("--max-total-tokens", "2048")  # filling a larger KV cache with zeros takes seconds
TOKENS = 20
HELD_AT = 5


def draw_circle(size):
    picture = PIL.Image.new("RGB", size, "white")
    PIL.ImageDraw.Draw(picture).circle((size[0] / 2, size[1] / 2), size[1] / 3, "red")
    file = io.BytesIO()
    picture.save(file, "PNG")
    return file.getvalue()


def link_without_tiles(folder):
    """Return SmolVLM set to encode a picture once. By default it makes up to 17 tiles, each seconds of CPU time."""
    code = f"import huggingface_hub as hub; print(hub.snapshot_download({SMOLVLM!r}, ignore_patterns='onnx/*'))"
    folder.mkdir()
    for file in Path(subprocess.check_output([SGLANG_PYTHON, "-c", code], text=True).strip()).iterdir():
        if file.name == "preprocessor_config.json":
            (folder / file.name).write_text(json.dumps(json.loads(file.read_text()) | {"do_image_splitting": False}))
        else:
            (folder / file.name).symlink_to(file)
    return str(folder)


async def find_engine(home):
    """Return the URL and the key of the only engine."""
    (group,) = home.groups()
    (context,) = tomllib.loads((home.folder / "config/infctl/config.toml").read_text())["contexts"].values()
    keys = Keys(context["cluster"])
    store = EtcdStore(context["endpoints"])
    try:
        endpoint = decode(EndpointRecord, (await store.get(keys.endpoint(group))).value)
        return endpoint.url, decode(Secret, (await store.get(keys.secret(group))).value).api_key
    finally:
        await store.close()


def summarise(content, usage):
    details = usage["prompt_tokens_details"] or {}
    return content, usage["prompt_tokens"], details.get("image_tokens"), details.get("audio_tokens")


def ask(body, url, key="none"):
    headers = {"authorization": f"Bearer {key}"}
    response = httpx.post(url + CHAT, json=body, headers=headers, timeout=600, trust_env=False)
    assert response.status_code == 200, response.text
    return summarise(response.json()["choices"][0]["message"]["content"], response.json()["usage"])


def ask_through_a_kill(home, body):
    scheduler = home.scheduler(*home.groups())
    body = {**body, "stream": True, "stream_options": {"include_usage": True}, "return_token_ids": True}
    body["logit_bias"] = body.get("logit_bias", {}) | hold_at(TOKENS - HELD_AT)
    content = ""
    tokens = 0
    with httpx.stream("POST", home.url + CHAT, json=body, timeout=600, trust_env=False) as response:
        assert response.headers["x-infctl-recovery"].startswith("continuable")
        for frame in iter_frames(response.iter_bytes()):
            assert "error" not in frame, frame
            for choice in frame["choices"]:
                content += choice["delta"].get("content") or ""
                tokens += len(choice.get("token_ids") or ())
            if scheduler and tokens == HELD_AT:
                scheduler.kill()
                scheduler = None
    usage = frame["usage"]
    assert usage["infctl"]["recomputed_tokens"] == usage["prompt_tokens"] + HELD_AT
    return summarise(content, usage)


def chat(*parts, **more):
    return {"model": "any", "messages": [user(*parts)], "max_tokens": TOKENS, "temperature": 0, **more}


@pytest.mark.long
@pytest.mark.parametrize("tiles", [False, True])
def test_smolvlm_describes_a_picture_also_through_a_killed_scheduler(tmp_path, tiles):
    need_sglang_1()
    home = Home(tmp_path)
    python = fast_python(tmp_path / "sglang", fork=True, architecture="transformers")
    model = SMOLVLM if tiles else link_without_tiles(tmp_path / "smolvlm")
    body = chat(image(draw_circle((1024, 256) if tiles else (512, 512))), text("Describe this picture in detail."))
    with serving(home, model, *FLAGS, "--python", str(python)):
        direct = ask(body | {"model": home.model}, *asyncio.run(find_engine(home)))
        assert "red" in direct[0]
        assert ask(body, home.url) == direct
        assert ask_through_a_kill(home, body) == direct


@pytest.mark.long
@pytest.mark.parametrize("kill", [False, True])
def test_an_audio_model_hears_its_clips(tmp_path, kill):
    need_sglang_1()
    home = Home(tmp_path)
    python = fast_python(tmp_path / "sglang", fork=True, architecture="qwen2_audio")
    settings = {"logit_bias": dict.fromkeys(write_audio_model(tmp_path / "model"), -100), "ignore_eos": True}
    as_url = {"type": "audio_url", "audio_url": {"url": "data:audio/wav;base64," + audio(440)["input_audio"]["data"]}}
    body = chat(audio(440), **settings)  # two clips crash this model in SGLang 1.0.1
    with serving(home, str(tmp_path / "model"), *FLAGS, "--python", str(python)):
        direct = ask(body | {"model": home.model}, *asyncio.run(find_engine(home)))
        assert ask(body, home.url) == direct
        assert ask(chat(as_url, **settings), home.url) == direct
        assert ask(chat(audio(5000), **settings), home.url) != direct
        damaged = {"type": "input_audio", "input_audio": {"data": "AAAA", "format": "wav"}}
        response = httpx.post(home.url + CHAT, json=chat(damaged), timeout=600, trust_env=False)
        assert response.status_code == 400 and "audio 1 was rejected" in response.text
        if kill:
            assert ask_through_a_kill(home, body) == direct
