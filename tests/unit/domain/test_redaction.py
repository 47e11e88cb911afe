"""Redaction removes secrets and personal data, and keeps what diagnosis needs."""

import hypothesis.strategies as st
import pytest
from hypothesis import given

from infctl.domain.redaction import MAX_LINE_LENGTH, REDACTED, Redactor, redact
from tests.support.inputs.long_lines import secret_like_lines

SECRET = "s3cr3t-value-4711"


@pytest.mark.parametrize(
    "line",
    [
        f"--api-key {SECRET}",
        f"python -m sglang --api-key={SECRET} --tp 2",
        f"--admin-api-key '{SECRET}'",
        f"['--api-key', '{SECRET}', '--tp', '2']",
        f"ServerArgs(api_key='{SECRET}', tp=2)",
        f'{{"api_key": "{SECRET}"}}',
        f"Authorization: Bearer {SECRET}",
        f"authorization: Basic {SECRET}",
        f"'Authorization': 'Bearer {SECRET}'",
        f"curl -H bearer {SECRET}",
        f"HF_TOKEN={SECRET} python",
        f"AWS_SECRET_ACCESS_KEY={SECRET}",
        f"DB_PASSWORD: {SECRET}",
        f"export WANDB_API_KEY={SECRET}",
        f"password = {SECRET}",
        f"hf_token='{SECRET}'",
        f"--ssl-keyfile-password {SECRET}",
        f"https://user:{SECRET}@example.org/x",
        f"model_path='https://example.org/m?sig={SECRET}'",
        f"""ServerArgs(model_loader_extra_config='{{"token": "{SECRET}"}}', tp=2)""",
        f"ServerArgs(watermark_key='{SECRET}', tp=2)",
        f"-----BEGIN RSA PRIVATE KEY-----\n{SECRET}\nabc\n-----END RSA PRIVATE KEY-----\nafter",
        f"-----BEGIN PRIVATE KEY-----\n{SECRET}",
    ],
)
def test_secret_values_are_redacted(line: str) -> None:
    text = redact(line)
    assert SECRET not in text
    assert REDACTED in text
    assert ("after" in text) == ("after" in line)


@pytest.mark.parametrize(
    "word",
    [
        "hf_" + "a" * 34,
        "sk-" + "b" * 40,
        "k" + "0" * 48,
        "AKIA" + "A" * 16,
        "ghp_" + "c" * 36,
        "eyJhbGciOiJI.eyJzdWIiOiIx.SflKxwRJSM",
    ],
)
def test_a_key_is_known_by_its_shape(word: str) -> None:
    assert redact(f"got {word}, went on") == f"got {REDACTED}, went on"


def test_known_secret_is_redacted_anywhere() -> None:
    assert redact("x=plain-words-of-it;", ["plain-words-of-it"]) == f"x={REDACTED};"
    assert redact("short a", ["a"]) == "short a"


@pytest.mark.parametrize(
    "line",
    [
        "NVRM: Xid (PCI:0000:3b:00): 79, pid=1234, name=sglang::schedul, GPU has fallen off the bus.",
        "[2026-01-02 03:04:05 TP1] Decode batch. #running-req: 3, #token: 1200, token usage: 0.05, throughput: 12.3",
        "--tokenizer-path /m --max-total-tokens 4096 --mem-fraction-static 0.8",
        "ServerArgs(api_key=None, tokenizer_path='/m', prompt_tokens=12)",
        "listening on 127.0.0.1:12000 and [::1]:80 and 0.0.0.0",
        "driver 570.86.15, NCCL 2.21.5+cuda12.4, at 12:34:56.789",
        "c10::Error: std::runtime_error in at::native",
        "bus id 00000000:2A:00.0 aa:bb:cc:dd:ee:ff",
    ],
)
def test_diagnostic_values_are_kept(line: str) -> None:
    assert redact(line) == line
    assert Redactor().engine_log(line) == line


def test_addresses_get_stable_placeholders() -> None:
    redactor = Redactor()
    text = redactor.text("10.0.0.7 -> 10.0.0.8 -> 10.0.0.7, amy@example.org, fe80::1%eth0, 2001:db8::42")
    assert text == "<ip-1> -> <ip-2> -> <ip-1>, <mail-1>, <ip-3>%eth0, <ip-4>"
    assert redactor.text("rank 3 at 10.0.0.8:29500") == "rank 3 at <ip-2>:29500"


def test_engine_lines_with_prompts_are_left_out_and_counted() -> None:
    log = (
        "start\nReceive: obj=GenerateReqInput(text='my diary', sampling)\n"
        'input_ids=[1, 2]\nDecode batch, #token: 3\n{"prompt": "my diary"}\nend'
    )
    assert Redactor().engine_log(log).splitlines() == [
        "start",
        "[2 lines with prompts or answers left out]",
        "Decode batch, #token: 3",
        "[1 line with prompts or answers left out]",
        "end",
    ]
    assert "my diary" in Redactor().engine_log(log, prompts=True)


@given(st.text(alphabet="abc:=.-@ '\"/kKEYkey01\n", max_size=400))
def test_line_count_is_preserved(text: str) -> None:
    if "PRIVATE KEY" not in text:
        assert redact(text).count("\n") == text.count("\n")


def test_a_long_line_is_cut() -> None:
    for line in secret_like_lines(200_000):
        assert len(redact(line)) <= MAX_LINE_LENGTH + 1000
