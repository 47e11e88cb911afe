"""Which end tokens are trimmed from a job's text."""

import pytest
from msgspec.structs import replace
from tokenizers import Tokenizer, models

from infctl_daemon.gateway.request.detokenize import detokenizer_of
from infctl_daemon.gateway.request.generation import GenerationRequest
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.request.validation import validate
from tests.unit.gateway.endpoint_records import endpoint

VOCABULARY = {"Hi": 0, "{}": 1, "<|return|>": 200002, "<|call|>": 200012}


def text_ending_in(token, parser="", **sampling):
    record = replace(endpoint("a"), eos_ids=[200002, 200012], tool_call_parser=parser)
    request = GenerationRequest("m", [0], sampling, 9, {})
    job = validate(request, [0], context_length=99, vocab_size=201088, deterministic=False)
    detokenizer = detokenizer_of(job, ServedVariant(record, Tokenizer(models.WordLevel(VOCABULARY))))
    return (detokenizer.feed([1, VOCABULARY[token]]) + detokenizer.finish(VOCABULARY[token])).strip()


@pytest.mark.parametrize(
    ("parser", "token", "text"),
    [("gpt-oss", "<|call|>", "{} <|call|>"), ("gpt-oss", "<|return|>", "{}"), ("qwen", "<|call|>", "{}")],
)
def test_only_gpt_oss_keeps_the_token_that_ends_a_call(parser, token, text):
    assert text_ending_in(token, parser, skip_special_tokens=False) == text


def test_non_special_end_token_is_trimmed():
    assert text_ending_in("<|return|>") == "{}"
