"""Text prompts get the engine's special tokens, also in a pool with launches of an older daemon."""

import pytest
from msgspec.structs import replace
from tokenizers import Tokenizer, models, processors

from infctl.store.records.cluster import PromptAffixes, Secret
from infctl_daemon.gateway.request.tokenize import LONG, encode, encode_within
from infctl_daemon.gateway.routing.variants import Variants
from tests.support.clusters.in_process import in_process
from tests.unit.gateway.endpoint_records import endpoint


@pytest.mark.parametrize("length", [1, LONG + 1])
@pytest.mark.parametrize(
    ("affixes", "ids"), [(None, [1, 0]), (PromptAffixes(), [0]), (PromptAffixes((2,), (3,)), [2, 0, 3])]
)
async def test_the_engines_affixes_replace_those_of_the_file(length, affixes, ids):
    tokenizer = Tokenizer(models.WordLevel({"word": 0}, unk_token="word"))
    tokenizer.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", 1)])
    assert await encode(tokenizer, ["a" * length], 10**6, affixes=affixes) == [ids]
    assert await encode_within(tokenizer, ["a" * length], 10**6, affixes=affixes) == [ids]


async def test_old_and_new_launches_are_one_variant_with_the_engines_tokens():
    old = replace(endpoint("a"), eos_ids=[1], context_length=8192)
    new = replace(endpoint("b"), eos_ids=[1, 3], prompt_affixes=PromptAffixes((2,)))
    async with in_process() as gateway:
        for record in (old, new):
            gateway.table.put_secret(record.group, Secret(launch=record.launch, api_key="k"))
            gateway.table.put_endpoint(record)
        (served,) = Variants(gateway.table).of("m")
    assert (served.record.eos_ids, served.record.prompt_affixes) == (new.eos_ids, new.prompt_affixes)
