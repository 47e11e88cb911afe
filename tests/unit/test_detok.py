"""Text from ids: whatever the cuts, the pieces make the text the whole would have made."""

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from infctl_daemon.gateway.detok import Detokenizer
from infctl_daemon.gateway.pieces import pieces_of


def byte_tokenizer() -> Tokenizer:
    """Every byte is a token, as at the worst split of a byte-level BPE."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE(vocab={c: i for i, c in enumerate(alphabet)}, merges=[]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    return tokenizer


TOKENIZER = byte_tokenizer()


def ids_of(text: str) -> list[int]:
    return TOKENIZER.encode(text).ids


@given(st.text(alphabet=st.characters(blacklist_categories=("Cs",)), max_size=20), st.integers(1, 7))
def test_any_cut_gives_the_same_text(text, size):
    detok = Detokenizer(TOKENIZER, ids_of("prompt "))
    ids = ids_of(text)
    out = "".join(detok.feed(ids[i : i + size]) for i in range(0, len(ids), size))
    assert out + detok.finish(None) == text == detok.text


@given(st.text(alphabet="ab S😀éTOP\ufffd", min_size=10, max_size=40), st.integers(33, 80), st.booleans())
def test_many_ids_at_once_make_the_text_that_they_make_one_by_one(text, cut, broken):
    ids = ids_of(text)
    if broken:
        ids = [*ids[:20], *ids_of("😀")[:2], *ids[20:]]  # no character ends there
    quick, slow = (Detokenizer(TOKENIZER, ids_of("say: "), stops=["STOP"]) for _ in range(2))
    assert quick.feed(ids[:cut]) == "".join(slow.feed([token]) for token in ids[:cut])
    for token in ids[cut:]:
        assert quick.feed([token]) == slow.feed([token])
    assert quick.finish(None) == slow.finish(None) and quick.text == slow.text


def mixed_tokenizer() -> Tokenizer:
    """With tokens that end one character and begin the next, special ones, and added ones that are not spelt."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({c: i for i, c in enumerate([*alphabet, "aÃ", "©Ã", "©b", "ðŁ"])}, []))
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(["<end>"])
    tokenizer.add_tokens(["two words", "\ufffd!", "é?"])
    return tokenizer


MIXED = mixed_tokenizer()
SOME_IDS = st.lists(st.sampled_from([*ids_of("ab 😀é"), *range(256, 265)]), max_size=8)  # the last one is nobody's


@settings(max_examples=500)
@example([ids_of("é"), [260] * 5, ids_of("éa")], True)  # of the first character only its end is still looked at
@given(st.lists(SOME_IDS, max_size=4), st.booleans())
def test_joined_bytes_make_the_text_that_the_library_makes(batches, skip):
    quick, slow = (Detokenizer(MIXED, ids_of("x"), skip_special_tokens=skip) for _ in range(2))
    for ids in batches:
        assert quick.feed(ids) == "".join(slow.feed([token]) for token in ids)
    quick.finish(None)
    assert quick.text == MIXED.decode([token for ids in batches for token in ids], skip_special_tokens=skip)


def test_each_byte_is_known_by_its_spelling():
    raw = pieces_of(TOKENIZER, True).raw
    text = "".join(map(chr, range(0x800))) + "€😀"
    assert b"".join(raw[token] for token in ids_of(text)) == text.encode()
    assert sorted(raw[token] for token in range(256)) == [bytes([byte]) for byte in range(256)]


@pytest.mark.parametrize("prompt", [ids_of("hello\ufffd"), ids_of("hello😀")[:-1]])
def test_nothing_of_a_prompt_that_ends_in_a_broken_character_is_in_the_answer(prompt):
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
    shown = "".join(detok.feed([token]) for token in ids_of("go STxx STOP"))
    assert shown == "go STxx "
    assert detok.finish("STOP") == ""
    assert detok.text == "go STxx "


def test_what_looked_like_a_stop_string_comes_out_at_the_end():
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


def test_a_token_that_might_have_stopped_the_answer_comes_out_with_what_follows():
    detok = Detokenizer(TOKENIZER, ids_of("x"), ends=set(ids_of("!")))
    assert [detok.feed(ids_of("hey!")), detok.feed(ids_of("a!"))] == ["hey", "!a"]
    assert (detok.finish(None), detok.text) == ("!", "hey!a!")


@pytest.mark.parametrize("text", ["", "plain"])
def test_an_empty_tail_adds_nothing(text):
    detok = Detokenizer(TOKENIZER, [])
    detok.feed(ids_of(text))
    assert detok.finish(None) == "" and detok.text == text


def test_tokens_without_text_cost_no_more_the_longer_they_come():
    """A decoder reads all of them again at each step; a bias on such a token is all that a hostile client needs."""
    detok = Detokenizer(TOKENIZER, ids_of("prompt "))
    (half, *_), asked = ids_of("é"), 0
    detok.feed((half,))
    stream = detok._stream

    class Counted:
        def step(self, tokenizer, ids):
            nonlocal asked
            asked += 1
            return stream.step(tokenizer, ids)

    detok._stream = Counted()
    for _ in range(3999):
        detok.feed((half,))
    assert 0 < asked < 200
    assert detok.text + detok.finish(None) == TOKENIZER.decode([half] * 4000)


@pytest.mark.parametrize(
    ("said", "stop"), [("a STOP", "STOP"), ("a STO", ""), ("STOP and on", ""), ("a😀", "😀"), ("", "")]
)
def test_it_is_known_afterwards_that_the_last_token_completed_a_stop_string(said, stop):
    assert Detokenizer(TOKENIZER, [], stops=["STOP", "😀"]).stopped(ids_of(said)) == stop
    assert Detokenizer(TOKENIZER, []).stopped(ids_of(said)) == ""
