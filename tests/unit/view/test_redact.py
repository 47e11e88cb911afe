"""`view.redact` removes every secret and keeps everything else."""

import pytest

from infctl.view.redact import REDACTED, is_secret, redacted


@pytest.mark.parametrize(
    "name", ["HF_TOKEN", "apiKey", "api_key", "--api-key", "dbPassword", "client_secret", "ACCESS_KEY"]
)
def test_names_that_promise_a_secret(name: str) -> None:
    assert is_secret(name)


@pytest.mark.parametrize(
    "name", ["promptTokens", "tokenizer", "readTokenFile", "key", "keys", "author", "tokenizerDigest"]
)
def test_names_that_do_not(name: str) -> None:
    assert not is_secret(name)


def test_json_flags_and_signed_urls_are_hidden() -> None:
    arguments = ["--model-loader-extra-config", '{"token": "s1"}', "--lora-paths", "a=https://host/a?sig=s2"]
    assert redacted(arguments) == [arguments[0], REDACTED, arguments[2], f"a=https://host/a?{REDACTED}"]


def test_the_path_of_a_configuration_file_is_kept() -> None:
    assert redacted(["--config", "/etc/engine.yaml"]) == ["--config", "/etc/engine.yaml"]


def test_a_document_keeps_everything_else() -> None:
    document = {
        "promptTokens": 7,
        "env": {"A": "1"},
        "engineArgs": ["--api-key", "s1", "--auth-token=s2", "--tp", "2"],
        "url": "https://amy:s3@host/x",
        "more": [{"password": "s4", "token": None, "port": 1}],
    }
    assert redacted(document) == {
        "promptTokens": 7,
        "env": {"A": REDACTED},
        "engineArgs": ["--api-key", REDACTED, f"--auth-token={REDACTED}", "--tp", "2"],
        "url": f"https://{REDACTED}@host/x",
        "more": [{"password": REDACTED, "token": None, "port": 1}],
    }
