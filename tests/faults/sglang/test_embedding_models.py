"""Real embedding and rerank models give plain SGLang's answers, also through a killed scheduler."""

import threading
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from tests.support.engines.embedding_models import (
    EMBEDDING_MODEL,
    RERANK_MODEL,
    START_SECONDS,
    download,
    run_plain,
    run_served,
)
from tests.support.engines.real_engine import need_sglang

pytestmark = [pytest.mark.long, pytest.mark.timeout(3 * START_SECONDS)]
TEXTS = ["Paris is the capital of France.", "Grüße aus Köln", "A dog barks."]
MANY = [f"text {number}" for number in range(300)]
EMBEDDINGS = [{"input": value} for value in (TEXTS, TEXTS[0], [101, 2000, 102], [[101, 102]], MANY, " ", "word " * 600)]
QUERY = {"query": "Where is Paris?", "documents": TEXTS}
RERANKS = [QUERY, QUERY | {"top_n": 1, "return_documents": False}, QUERY | {"documents": []}, QUERY | {"top_n": 0}]


def assert_same(response, reference):
    assert response.status_code == reference.status_code, response.text
    if not reference.is_success:
        return
    expected = reference.json()
    actual = response.json()
    if isinstance(expected, list):
        for score in (*expected, *actual):
            score["meta_info"] = score["meta_info"]["prompt_tokens"]  # the rest has ids and times
        expected = [pytest.approx(score, abs=1e-4) for score in expected]
    else:
        for vector in expected["data"]:
            vector["embedding"] = pytest.approx(vector["embedding"], abs=1e-5)
    assert actual == expected


@pytest.mark.parametrize(
    ("model", "flags", "path", "bodies"),
    [(EMBEDDING_MODEL, [], "/v1/embeddings", EMBEDDINGS), (RERANK_MODEL, ["--is-embedding"], "/v1/rerank", RERANKS)],
    ids=["embeddings", "rerank"],
)
def test_equals_plain_sglang_through_a_kill(tmp_path, model, flags, path, bodies):
    need_sglang()
    model_path = download(model)
    with httpx.Client(trust_env=False, timeout=START_SECONDS) as http:
        with run_plain(tmp_path, model_path, *flags) as url:
            references = [http.post(url + path, json=body) for body in bodies]
        assert references[0].is_success
        with run_served(tmp_path, model_path, *flags) as home, ThreadPoolExecutor() as threads:
            assert http.post(home.url + "/generate", json={"text": "Hello"}).status_code == 400
            for body, reference in zip(bodies, references, strict=True):
                assert_same(http.post(home.url + path, json=body), reference)
            killed = threading.Event()

            def send_until_killed():
                while not killed.is_set():
                    assert_same(http.post(home.url + path, json=bodies[0]), references[0])
                assert_same(http.post(home.url + path, json=bodies[0]), references[0])

            ((group, before),) = home.groups().items()
            clients = [threads.submit(send_until_killed) for _ in range(4)]
            try:
                home.scheduler(group).kill()
            finally:
                killed.set()
            for client in clients:
                client.result()
            assert home.wait_ready()[group]["pid"] != before["pid"]
