"""Incremental decoding gives the same text as decoding at once, however the ids are split."""

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from infctl_daemon.gateway.tokenizer.byte_vocab import pieces_of
from infctl_daemon.gateway.tokenizer.detokenizer import Detokenizer
from tests.unit.gateway.byte_tokenizers import FALLBACK, TOKENIZER, ids_of


@given(st.text(alphabet=st.characters(blacklist_categories=("Cs",)), max_size=20), st.integers(1, 7))
def test_any_cut_gives_the_same_text(text, size):
    detok = Detokenizer(TOKENIZER, ids_of("prompt "))
    ids = ids_of(text)
    out = "".join(detok.feed(ids[i : i + size]) for i in range(0, len(ids), size))
    assert out + detok.finish(None) == text == detok.text


@given(st.text(alphabet="ab S😀éTOP\ufffd", min_size=10, max_size=40), st.integers(33, 80), st.booleans())
def test_a_batch_decodes_like_single_ids(text, cut, broken):
    ids = ids_of(text)
    if broken:
        ids = [*ids[:20], *ids_of("😀")[:2], *ids[20:]]  # no character ends there
    batched, stepwise = (Detokenizer(TOKENIZER, ids_of("say: "), stops=["STOP"]) for _ in range(2))
    assert batched.feed(ids[:cut]) == "".join(stepwise.feed([token]) for token in ids[:cut])
    for token in ids[cut:]:
        assert batched.feed([token]) == stepwise.feed([token])
    assert batched.finish(None) == stepwise.finish(None) and batched.text == stepwise.text


def mixed_tokenizer() -> Tokenizer:
    """Include tokens that span two characters, special tokens, and literal added tokens."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({c: i for i, c in enumerate([*alphabet, "aÃ", "©Ã", "©b", "ðŁ"])}, []))
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(["<end>"])
    tokenizer.add_tokens(["two words", "\ufffd!", "é?"])
    return tokenizer


MIXED = mixed_tokenizer()
SOME_IDS = st.lists(st.sampled_from([*ids_of("ab 😀é"), *range(256, 265)]), max_size=8)  # 264 is not a token


@settings(max_examples=500)
@example([ids_of("é"), [260] * 5, ids_of("éa")], True)  # the context begins in the middle of a character
@given(st.lists(SOME_IDS, max_size=4), st.booleans())
def test_table_lookup_matches_the_library(batches, skip):
    batched, stepwise = (Detokenizer(MIXED, ids_of("x"), skip_special_tokens=skip) for _ in range(2))
    for ids in batches:
        assert batched.feed(ids) == "".join(stepwise.feed([token]) for token in ids)
    batched.finish(None)
    assert batched.text == MIXED.decode([token for ids in batches for token in ids], skip_special_tokens=skip)


def test_every_byte_token_maps_to_its_byte():
    raw = pieces_of(TOKENIZER, True).raw
    text = "".join(map(chr, range(0x800))) + "€😀"
    assert b"".join(raw[token] for token in ids_of(text)) == text.encode()
    assert sorted(raw[token] for token in range(256)) == [bytes([byte]) for byte in range(256)]


@pytest.mark.parametrize("prompt", [ids_of("hello\ufffd"), ids_of("hello😀")[:-1]])
def test_partial_prompt_character_does_not_leak(prompt):
    detok = Detokenizer(TOKENIZER, prompt)
    assert [detok.feed([token]) for token in ids_of("abé")[:-1]] == ["a", "b", ""]
    assert detok.finish(None) == "\ufffd"


def test_half_an_emoji_is_never_shown():
    detok = Detokenizer(TOKENIZER, ids_of("x"))
    pieces = [detok.feed([token]) for token in ids_of("a😀b")]
    assert "".join(pieces) == "a😀b"
    assert not any("\ufffd" in piece for piece in pieces)


def test_a_stop_string_is_held_back_and_cut():
    detok = Detokenizer(TOKENIZER, ids_of("x"), stops=["STOP"])
    emitted = "".join(detok.feed([token]) for token in ids_of("go STxx STOP"))
    assert emitted == "go STxx "
    assert detok.finish("STOP") == ""
    assert detok.text == "go STxx "


def test_partial_stop_string_is_emitted_at_the_end():
    detok = Detokenizer(TOKENIZER, ids_of("x"), stops=["STOP"])
    assert detok.feed(ids_of("a STO")) == "a "
    assert detok.finish(None) == "STO"


def test_no_stop_trim_leaves_the_stop_string():
    detok = Detokenizer(TOKENIZER, ids_of("x"), stops=["END"], no_stop_trim=True)
    detok.feed(ids_of("the END"))
    detok.finish("END")
    assert detok.text == "the END"


def test_a_stop_token_is_cut_off_the_text():
    bang = ids_of("!")[0]
    detok = Detokenizer(TOKENIZER, ids_of("x"), ends={bang})
    assert [detok.feed([token]) for token in ids_of("hey!")] == ["h", "e", "y", ""]
    assert (detok.finish(bang), detok.text) == ("", "hey")


def test_a_stop_token_is_emitted_if_the_stream_continues():
    detok = Detokenizer(TOKENIZER, ids_of("x"), ends=set(ids_of("!")))
    assert [detok.feed(ids_of("hey!")), detok.feed(ids_of("a!"))] == ["hey", "!a"]
    assert (detok.finish(None), detok.text) == ("!", "hey!a!")


@pytest.mark.parametrize("text", ["", "plain"])
def test_an_empty_tail_adds_nothing(text):
    detok = Detokenizer(TOKENIZER, [])
    detok.feed(ids_of(text))
    assert detok.finish(None) == "" and detok.text == text


def test_a_run_of_tokens_without_text_is_not_quadratic():
    """The library decodes them all again at each step, and a client can force them with `logit_bias`."""
    detok = Detokenizer(TOKENIZER, ids_of("prompt "))
    half = ids_of("é")[0]
    steps = 0
    detok.feed((half,))
    stream = detok._stream

    class Counted:
        def step(self, tokenizer, ids):
            nonlocal steps
            steps += 1
            return stream.step(tokenizer, ids)

    detok._stream = Counted()
    for _ in range(3999):
        detok.feed((half,))
    assert 0 < steps < 200
    assert detok.text + detok.finish(None) == TOKENIZER.decode([half] * 4000)


@pytest.mark.parametrize(
    ("output", "stop"), [("a STOP", "STOP"), ("a STO", ""), ("STOP and on", ""), ("a😀", "😀"), ("", "")]
)
def test_stopped_finds_the_stop_string(output, stop):
    assert Detokenizer(TOKENIZER, [], stops=["STOP", "😀"]).find_stop_string(ids_of(output)) == stop
    assert Detokenizer(TOKENIZER, []).find_stop_string(ids_of(output)) == ""


SPELT = st.text(alphabet="a▁é漢😀", min_size=1, max_size=24)


@settings(max_examples=300)
@example("😀😀", "漢字", 0, 1)
@example("漢😀", "漢" * 24, 2, 40)
@given(SPELT, SPELT, st.integers(0, 3), st.sampled_from([1, 2, 40]))
def test_byte_fallback_with_a_cut_prompt(prompt, answer, early, size):
    before = FALLBACK.encode("a" + prompt).ids
    ids = FALLBACK.encode(answer).ids
    early = min(early, len(FALLBACK.encode(answer[0]).ids) - 1)  # bytes of the first character that are in the prompt
    detok = Detokenizer(FALLBACK, before + ids[:early])
    ids = ids[early:]
    out = "".join(detok.feed(ids[i : i + size]) for i in range(0, len(ids), size))
    assert out == answer.replace("▁", " ") == detok.decode_prefix(ids) and not detok.finish(None)


def test_a_cut_character_spoils_no_other_byte_tokens():
    detok = Detokenizer(FALLBACK, FALLBACK.encode("漢字").ids)
    assert detok.feed(FALLBACK.encode("漢字😀").ids[:-2]) + detok.finish(None) == "漢字\ufffd\ufffd"


def test_a_stop_string_is_found_among_byte_tokens():
    assert Detokenizer(FALLBACK, [256], stops=["。"]).find_stop_string(FALLBACK.encode("漢字。").ids) == "。"
