"""Log probabilities stay aligned with the committed tokens across attempts."""

from infctl_daemon.gateway.request.logprobs import BYTES_PER_ENTRY, Logprobs
from tests.unit.gateway.engine_frames import commit_frame, meta


def test_cumulative_lists_are_taken_once():
    logprobs = Logprobs()
    commit_frame(logprobs, meta((-1.0, 5)), 0, [5])
    commit_frame(logprobs, meta((-1.0, 5), (-2.0, 6), (-3.0, 7)), 1, [6, 7])
    assert logprobs.lists["output_token_logprobs"] == [[-1.0, 5, None], [-2.0, 6, None], [-3.0, 7, None]]
    assert logprobs.at(2) == (-3.0, [[-3.0, 7, None]])


def test_a_second_attempt_appends_to_the_first():
    logprobs = Logprobs()
    commit_frame(logprobs, meta((-1.0, 5), input_token_logprobs=[[None, 1, None], [-9.0, 2, None]]), 0, [5])
    commit_frame(logprobs, meta((-2.0, 6), input_token_logprobs=[]), 0, [6])
    assert [entry[0] for entry in logprobs.lists["output_token_logprobs"]] == [-1.0, -2.0]
    assert logprobs.at_prompt(1)[0] == -9.0, "the first attempt's prompt log probabilities are kept"
    assert logprobs.at_prompt(0) == (None, [])


def test_repeated_tokens_add_no_entries():
    logprobs = Logprobs()
    commit_frame(logprobs, meta((-1.0, 5)), 0, [5])
    commit_frame(logprobs, meta((-1.0, 5), (-2.0, 6)), 0, [5, 6], skip=1)
    assert [entry[1] for entry in logprobs.lists["output_token_logprobs"]] == [5, 6]


def test_missing_entries_are_padded():
    logprobs = Logprobs()
    commit_frame(logprobs, {}, 0, [5])
    commit_frame(logprobs, meta((-1.0, 5), (-2.0, 6)), 1, [6])
    assert logprobs.lists["output_token_logprobs"] == [[None, 5, None], [-2.0, 6, None]]
    assert logprobs.lists["output_top_logprobs"] == [None, [[-2.0, 6, None]]]
    assert logprobs.at(0) == (None, []) and logprobs.mean() == -2.0


def test_native_meta_shows_the_whole_stream():
    logprobs = Logprobs()
    commit_frame(logprobs, meta((-1.0, 5), input_token_logprobs=[[None, 1, None]]), 0, [5])
    commit_frame(logprobs, meta((-2.0, 6), input_token_logprobs=[]), 0, [6])
    merged = logprobs.into({**meta((-2.0, 6), input_token_logprobs=[]), "id": "x"}, 2)
    assert len(merged["output_token_logprobs"]) == merged["output_token_logprobs_length"] == 2
    assert merged["input_token_logprobs"] == [[None, 1, None]] and merged["id"] == "x"


def test_malformed_entries_have_no_value():
    logprobs = Logprobs()
    commit_frame(
        logprobs,
        {"output_token_logprobs": ["x", [], [True, 1], [None]], "output_top_logprobs": [[["a"], 5]]},
        0,
        [1, 2, 3, 4],
    )
    assert logprobs.at(0) == (None, []) and logprobs.at(1)[0] is None and logprobs.at(3)[0] is None


def test_the_size_counts_every_alternative_of_output_and_prompt():
    logprobs = Logprobs()
    commit_frame(logprobs, meta((-1.0, 5), (-2.0, 6), input_top_logprobs=[None, [[-1.0, 1, None]] * 20]), 0, [5, 6])
    assert logprobs.size == BYTES_PER_ENTRY * (2 + 2 + 21)
