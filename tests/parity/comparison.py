"""What it means that the gateway equals SGLang. Each allowance here is a row of the table in docs/clients/models.md."""

import json
from dataclasses import replace

from tests.parity.call_syntax import Call
from tests.parity.cases import LITERAL_STRINGS
from tests.parity.clients import Answer, Json, Reply, Responses
from tests.parity.rig import Reference

GRAMMARS = ("json_schema", "structural_tag", "ebnf", "ebnf_full_assistant")
CUT = "arguments that are not valid JSON"

# SGLang's streaming parser loses the calls after the first of a list. The gateway gives SGLang's whole answer.
ONLY_RIGHT_WHEN_WHOLE = {("mistral+none", "several calls"), ("mistral+none", "not parallel")}
# SGLang's reasoning parser drops the bare JSON list that its own grammar forces.
LOST_BY_SGLANG = {("cohere_command4", "required"), ("cohere_command4", "named")}
READ_BY_BLOCK = ("apertus2509", "dots", "lfm2", "pythonic")  # a cut leaves the first call of the block open
CUT_CALL_AS_TEXT = ("gigachat4", "iquest_q1", "k2_horizon", "minicpm5", "zyphra_xml")


def sglang_answer(reference: Reference) -> Answer:
    if (reference.family.name, reference.case.name) in ONLY_RIGHT_WHEN_WHOLE:
        return reference.whole.answer
    if (reference.family.name, reference.case.name) == ("mistral+none", "limit in second call"):
        return replace(reference.streamed.answer, text="")  # the same fault makes text of the cut call
    return reference.streamed.answer


def corrected(answer: Answer, reference: Reference) -> Answer:
    """Return SGLang's answer with what the model wrote in place of the parser's known faults."""
    case = reference.case
    if case.name == LITERAL_STRINGS.name or (reference.family.name, case.name) in LOST_BY_SGLANG:
        return replace(answer, calls=case.calls, finish="tool_calls")
    if case.calls and case.is_cut and reference.family.tool_parser in CUT_CALL_AS_TEXT:
        return replace(answer, text=case.text)
    if case.is_cut and reference.family.tool_parser == "cohere_command4":  # it loses the calls before the cut one
        return replace(answer, calls=case.calls[:-1])
    return answer


def assert_sglang_understood(reference: Reference) -> None:
    """Check the case itself, so that two empty answers do not pass as equal."""
    case = reference.case
    answer = sglang_answer(reference)
    if case.is_cut:
        assert answer.finish != "error"
        return
    if reference.family.reasoning_parser == "minimax-append-think":  # its purpose is to leave the reasoning in the text
        assert answer.text.strip() == f"<think>{case.reasoning}</think>{case.text}"
    else:
        assert (answer.reasoning.strip(), answer.text.strip()) == (case.reasoning, case.text)
    if (reference.family.name, case.name) in LOST_BY_SGLANG:
        assert not answer.calls
    elif case.name == LITERAL_STRINGS.name:  # several of SGLang's parsers convert these strings
        assert [list(call.arguments) for call in answer.calls] == [list(call.arguments) for call in case.calls]
    else:
        assert answer.calls == case.calls


def assert_same_answer(reply: Reply, reference: Reference, *, stream: bool = True) -> None:
    assert reply.error is None
    case = reference.case
    actual = reply.answer
    expected = sglang_answer(reference)
    whole = reference.whole.answer
    if not stream and not case.is_cut and (whole.calls or not case.is_forced):
        expected = whole
    expected = corrected(expected, reference)
    if case.calls:
        actual = replace(actual, text=actual.text.strip())
        expected = replace(expected, text=expected.text.strip())
    if case.fields.get("parallel_tool_calls") is False:
        expected = replace(expected, calls=expected.calls[:1])
    if case.calls and case.is_cut:
        complete_count = 0 if reference.family.tool_parser in READ_BY_BLOCK else len(case.calls) - 1
        calls = expected.calls[:complete_count]
        is_announced = max(len(expected.calls), len(actual.calls)) > complete_count
        if is_announced and (stream or isinstance(reply, Responses)):
            calls += (Call(case.calls[complete_count].name, CUT),)
        expected = replace(expected, calls=calls, finish="length" if case.limit_after else "stop")
        actual = replace(actual, calls=tuple(map(_mark_if_cut, actual.calls)))
    assert actual == expected


def _mark_if_cut(call: Call) -> Call:
    """Empty arguments do not count as cut: clients take them for a complete call that has none."""
    if isinstance(call.arguments, str) and call.arguments:
        return Call(call.name, CUT)
    return call


def scheduler_input(request: Json) -> Json:
    """Return what decides the model's output, with unset fields left out."""
    names = ("prompt", "require_reasoning", "max_new_tokens", "ebnf", "ebnf_full_assistant", "regex")
    fields = {name: request.get(name) for name in names}
    custom_params = request.get("custom_params") or {}
    fields["custom_params"] = {name: value for name, value in custom_params.items() if name != "infctl_k"}
    for name in ("json_schema", "structural_tag"):
        fields[name] = json.loads(request.get(name) or "null")
    for name in ("stop", "stop_token_ids", "stop_regex"):
        fields[name] = sorted(request.get(name) or ())
    return {name: value for name, value in fields.items() if value}
