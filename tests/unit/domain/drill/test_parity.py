"""The parity drill tells rounding and deliberate differences from faults."""

from dataclasses import replace

import pytest

from infctl.domain.drill.parity import Answer, ToolCall, compare

CALL = ToolCall("get_weather", '{"city": "Zürich", "days": 1}')
CUT_CALL = ToolCall("get_weather", '{"city": "Zü')
EXPECTED = Answer([1, 2], [10, 11, 12], "tool_calls", content="Yes.", reasoning="Hm.", calls=[CALL])
DIVERGED = replace(EXPECTED, output_ids=[10, 21, 22], content="No.")
TIE = {11: -1.0, 21: -1.125, 30: -9.0}


def test_whitespace_and_json_formatting_are_no_fault():
    call = ToolCall("get_weather", '{"days":1,"city":"Z\\u00fcrich"}')
    actual = replace(EXPECTED, content="\n\nYes.", reasoning="Hm.\n", calls=[call])
    check = compare("chat", EXPECTED, actual, {}, exact=True)
    assert check.holds and check.seen == "equal, 3 tokens (reasoning, text, tool calls)"


@pytest.mark.parametrize(
    ("changes", "finding"),
    [
        ({"prompt_ids": [2], "output_ids": [10, 21]}, "another prompt from token 0"),
        ({"output_ids": [10, 11]}, "ends after 2 tokens"),
        ({"output_ids": [10, 11, 12, 13]}, "ends after 4 tokens"),
        ({"reasoning": ""}, "parsed differently"),
        ({"content": "</think>Yes."}, "parsed differently"),
        ({"finish_reason": "stop"}, "parsed differently"),
        ({"calls": []}, "parsed differently"),
        ({"calls": [CALL, CALL]}, "parsed differently"),
        ({"content": "Yes.</tool_call>"}, "parsed differently"),
        ({"calls": [ToolCall("get_weather", '{"city": "Zürich", "days": "1"}')]}, "parsed differently"),
        ({"calls": [CUT_CALL]}, "parsed differently"),
        ({"calls": [replace(CALL, name="see")]}, "parsed differently"),
        ({"calls": [ToolCall("get_weather", '{"city": "Zürich", "days": true}')]}, "parsed differently"),
    ],
)
def test_a_difference_is_a_fault(changes, finding):
    check = compare("chat", EXPECTED, replace(EXPECTED, **changes), TIE, exact=False)
    assert not check.holds and finding in check.seen


@pytest.mark.parametrize(
    ("logprobs", "finding"),
    [
        (TIE, "rounding"),
        ({11: -1.0, 21: -2.0}, "wide margin"),
        ({11: -2.0, 21: -1.0}, "wide margin"),
        ({11: -1.0, 30: -9.0}, "wide margin"),
        ({11: -9.0, 30: -1.0}, "no near tie could be measured"),
        ({}, "no near tie could be measured"),
    ],
)
def test_only_a_near_tie_is_rounding(logprobs, finding):
    check = compare("chat", EXPECTED, DIVERGED, logprobs, exact=False)
    assert finding in check.seen
    assert check.holds == (finding == "rounding")


@pytest.mark.parametrize(
    ("sglang", "gateway"),
    [
        (
            {"calls": [ToolCall("get_weather", '{"city": null}')]},
            {"calls": [ToolCall("get_weather", '{"city": "NULL"}')]},
        ),
        ({}, {"content": "Yes. <"}),
        ({"calls": [], "finish_reason": "stop"}, {}),
        ({"calls": [ToolCall("sail", "{}"), CALL]}, {}),
        ({}, {"content": "Yes. `<tool_call>get_weather</tool_call>`", "calls": [], "finish_reason": "stop"}),
        (
            {"content": "Yes.<call>get_weather", "calls": [], "finish_reason": "length"},
            {"calls": [CUT_CALL], "finish_reason": "length"},
        ),
    ],
)
def test_a_correction_of_the_plugin_is_no_fault(sglang, gateway):
    check = compare("chat", replace(EXPECTED, **sglang), replace(EXPECTED, **gateway), {}, exact=True)
    assert check.holds and check.seen.startswith("corrected")


def test_a_call_that_the_model_ends_halfway_is_not_compared():
    actual = replace(EXPECTED, calls=[CUT_CALL], finish_reason="stop")
    assert compare("chat", EXPECTED, actual, {}, exact=True).skipped
    assert not compare("chat", EXPECTED, replace(actual, reasoning=""), {}, exact=True).holds


def test_a_deterministic_group_may_not_round():
    assert not compare("chat", EXPECTED, DIVERGED, TIE, exact=True).holds


@pytest.mark.parametrize(("migrated_at", "skipped"), [(1, False), (2, True)])
def test_rounding_before_a_migration_proves_nothing(migrated_at, skipped):
    assert compare("chat", EXPECTED, replace(DIVERGED, migrated_at=migrated_at), TIE, exact=False).skipped == skipped


@pytest.mark.parametrize(
    ("engine_calls", "gateway_calls", "holds"),
    [
        ([CALL], [CALL, CUT_CALL], True),
        ([CALL, CUT_CALL], [CALL], True),
        ([ToolCall("get_weather", "{}")], [CUT_CALL], True),
        ([CUT_CALL], [ToolCall("get_weather", '{"city": "Zü"}')], False),
        ([CALL, CUT_CALL], [CUT_CALL], False),
    ],
)
def test_a_cut_call_may_stay_incomplete(engine_calls, gateway_calls, holds):
    expected = replace(EXPECTED, finish_reason="length", calls=engine_calls)
    assert compare("chat", expected, replace(expected, calls=gateway_calls), {}, exact=False).holds == holds
