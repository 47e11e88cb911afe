"""The simulator's grammars, penalties and stop patterns have state, which only the plugin's `infctl_k` restores."""

import json
import re
from functools import reduce

import pytest
from tokenizers import Tokenizer

from infctl.domain.parsing.tool_choice import schema_of_calls
from infctl_daemon.engine.sim.api.validation import Limits, admit
from infctl_daemon.engine.sim.ipc import pack_ids
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.engine.sim.ranks.decode import decode_step
from infctl_daemon.engine.sim.ranks.request import Request
from infctl_daemon.engine.sim.sampling.tokens import Vocabulary, fold

PROMPT = [300, 301, 302]
SCHEMA = {"properties": {"city": {"type": "string"}, "days": {"type": "array", "items": {"type": "integer"}}}}
TAG = {"type": "tag", "begin": "<a>", "content": {"type": "json_schema", "json_schema": SCHEMA}, "end": "</a>"}
CITY = r'\{"city": "[a-z]+", "days": \[\d+(, \d+)*\]\}'
CALLS = schema_of_calls([{"function": {"name": "go", "parameters": SCHEMA}}], several=False)
KINDS = {
    "regex": ({"regex": r"(?:yes|no): \d{8,}é?\."}, r"(yes|no): \d{8,}é?\."),
    "json_schema": ({"json_schema": json.dumps(SCHEMA)}, CITY),
    "forced call": ({"json_schema": json.dumps(CALLS)}, rf'\[\{{"name": "go", "parameters": {CITY}\}}\]'),
    "ebnf": ({"ebnf": 'root ::= "(" item ("," item){5} ")"\nitem ::= [a-c]+'}, r"\([a-c]+(,[a-c]+){5}\)"),
    "structural_tag": ({"structural_tag": json.dumps({"format": TAG})}, f"<a>{CITY}</a>"),
    "thinking": ({"max_thinking_tokens": 9, "regex": "ok"}, ".+</think>ok"),
    "stop_regex": ({"stop_regex": r"(?s).{60}"}, ".+"),
    "repetition": ({"repetition_penalty": 1.8}, ".+"),
    "presence": ({"presence_penalty": 2}, ".+"),
    "frequency": ({"frequency_penalty": 2}, ".+"),
}


class Model:
    def __init__(self, folder):
        write_model(folder)
        self.vocab = Vocabulary(folder)
        self.text = Tokenizer.from_file(str(folder / "tokenizer.json")).decode

    def request(self, params, carried=(), plugin="working"):
        params = {**params, "temperature": 0, "max_new_tokens": 150 - len(carried)}
        params["custom_params"] = {"infctl_k": len(carried)}
        body = {"input_ids": [*PROMPT, *carried], "sampling_params": params, "stream": True}
        body |= {"return_prompt_token_ids": False, "max_thinking_tokens": params.pop("max_thinking_tokens", None)}
        limits = Limits(4096, self.vocab.size, list, False, 1, None, 4096, strict_thinking=True, plugin=lambda: plugin)
        admitted = admit(body, limits)
        request = Request("r", pack_ids(admitted.ids), admitted.params, self.vocab, self.text, 0)
        request.state = reduce(fold, admitted.ids, 0)
        return request

    def steps(self, *args, drafts=1, **more):
        request = self.request(*args, **more)
        steps = []
        done = False
        assert request.restore()
        while not done:
            updates, done = decode_step([request], 1, None, drafts)
            steps += [update[1] for update in updates]
        return steps

    def generate(self, *args, **more):
        return [token for step in self.steps(*args, **more) for token in step]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return Model(tmp_path_factory.mktemp("model"))


@pytest.mark.parametrize("kind", KINDS)
def test_a_replay_equals_the_whole_run_only_with_the_plugin(model, kind):
    params, pattern = KINDS[kind]
    whole = model.generate(params)
    assert re.fullmatch(pattern, model.text(whole), re.DOTALL)
    for cut in (1, len(whole) // 2, len(whole) - 1):
        assert model.generate(params, whole[:cut]) == whole[cut:]
    cut = len(whole) // 2
    for plugin in ("missing", "forgetful"):
        assert model.generate(params, whole[:cut], plugin=plugin) != whole[cut:]


def test_ids_that_the_grammar_refuses_or_has_ended_with_are_not_restored(model):
    assert not model.request({"regex": "ab"}, model.generate({"regex": "b"})[:1]).restore()
    assert not model.request({"regex": "ab"}, model.generate({"regex": "ab"})).restore()


@pytest.mark.parametrize(
    "params", [{"regex": "(?=a)"}, {"regex": "["}, {"ebnf": "root ::= root"}, {"json_schema": "7"}]
)
def test_a_grammar_that_it_cannot_read_is_ignored(model, params):
    assert model.generate(params) == model.generate({})


@pytest.mark.parametrize("kind", ["json_schema", "stop_regex", "repetition"])
def test_speculation_gives_the_same_tokens_in_longer_steps(model, kind):
    steps = model.steps(KINDS[kind][0], drafts=4)
    assert [token for step in steps for token in step] == model.generate(KINDS[kind][0])
    assert 1 < max(map(len, steps)) <= 4
