"""Which prompts are one conversation, what they need together, and who waits or moves."""

import itertools

import pytest

from infctl.domain.engine.settings import cache_tokens
from infctl.domain.routing.cache import conversation_table, turns
from infctl.domain.routing.cache.conversation_table import Conversation, ConversationTable, Residents
from infctl.domain.routing.cache.conversations import Cache, choose_target, repays_move
from infctl.domain.routing.cache.turns import Shortage, Wait, find_tenants_over_share, is_miss, list_due
from infctl.domain.value import replace

NOW = 1000.0
HERE = ("a-1", 0)
THERE = ("b-1", 0)
_ids = itertools.count(1)


def agent(tokens=10_000, **fields):
    number = next(_ids)
    return Conversation(number, number, tokens, **{"seen_at": NOW, "pauses": (2.0,), "home": HERE} | fields)


def cache(residents, capacity=100_000, place=HERE, **fields):
    return Cache(place, capacity, Residents(residents), **{"rate": 5000.0, "running": len(residents)} | fields)


def test_a_prompt_continues_the_longest_conversation_that_it_contains():
    table = ConversationTable()
    table.put(short := replace(agent(), tip=11 ^ 4))
    table.put(long := replace(agent(), tip=13 ^ 4))
    assert (table.find([10, 11, 12, 13, 14], 4), table.find([10, 11, 22], 4)) == (long, short)
    assert table.find([10, 11, 12, 13], 64) is None, "another model, adapter or salt"
    table.put(long.begin_step(15 ^ 4, 11_000, NOW))
    assert table.find([10, 11, 12, 13, 24], 4) == short, "a fork begins a conversation of its own"


def test_the_table_is_bounded(monkeypatch):
    monkeypatch.setattr(conversation_table, "MAX_CONVERSATIONS", 3)
    table = ConversationTable()
    for number in range(10):
        table.put(agent(home=(str(number), 0), forks=((number, 64),)))
    assert (len(table), len(table.list_places()), len(table.find_forks(range(10), 0))) == (3, 3, 3)


@pytest.mark.parametrize(
    ("pauses", "seconds"), [((), 5), ((2.0,), 11), ((2.0, 600.0, 2.0), 11), ((30.0,), 95), ((300.0, 200.0), 5)]
)
def test_a_conversation_ends_without_notice(pauses, seconds):
    conversation = agent(pauses=pauses, is_open=False)
    assert conversation.is_live(NOW + seconds - 0.1) and not conversation.is_live(NOW + seconds)


def test_nested_shared_prefixes_count_once():
    system, document = (1, 2000), (2, 8000)
    residents = Residents([agent(forks=(system, document)), agent(forks=(document,)), agent(forks=(system,))])
    assert residents.tokens == 8000 + 2000 + 2000 + 8000
    assert residents.count_own(agent(forks=(system, document))) == 2000


def test_a_move_survives_the_report_of_a_step_that_ran_meanwhile():
    before = agent()
    table = ConversationTable()
    table.put(before.place_at(THERE, NOW + 1))
    merged = table.merge(before.begin_step(99, 11_000, NOW + 2))
    assert (merged.home, merged.tip) == (THERE, 99)


def must_wait(conversation, cache, now):
    return turns.must_wait(conversation, cache, find_tenants_over_share(conversation, [cache]), now)


def test_only_the_lowest_class_gives_way():
    agents = [agent(priority=int(number >= 6)) for number in range(10)]
    assert [resident for resident in agents if must_wait(resident, cache(agents), NOW)] == agents[6:]
    assert not any(must_wait(resident, cache(agents[1:]), NOW) for resident in agents[1:])


@pytest.mark.parametrize(
    ("at_amy", "at_bob", "weight", "waits"),
    [(9, 0, 1, False), (6, 3, 1, False), (5, 4, 1, True), (4, 5, 3, False), (8, 1, 0.1, True)],
)
def test_a_key_waits_only_beyond_its_share(at_amy, at_bob, weight, waits):
    agents = [agent(key="amy") for _ in range(at_amy)] + [agent(key="bob", weight=weight) for _ in range(at_bob)]
    assert must_wait(agent(key="bob", weight=weight), cache(agents), NOW) is waits


def test_a_share_is_of_all_caches_and_includes_what_other_keys_leave():
    caches = [cache([agent(key="amy") for _ in range(9)]), cache([agent(key="amy"), agent(key="cat")], place=THERE)]
    assert {tenant.name for tenant in find_tenants_over_share(agent(80_000, key="bob"), caches)} == {"amy"}


@pytest.mark.parametrize(("key", "waits"), [("amy", True), ("bob", False)])
def test_a_small_key_does_not_wait_when_the_free_room_is_scattered(key, waits):
    caches = [cache([agent(20_000, key="amy") for _ in range(4)], place=("launch", rank)) for rank in range(3)]
    step = agent(20_000, key=key)
    assert turns.must_wait(step, caches[0], find_tenants_over_share(step, caches), NOW) is waits


def test_first_steps_pass_until_they_take_a_tenth():
    agents = [agent() for _ in range(9)]
    questions = [agent(7000, pauses=()) for _ in range(3)]
    waits = [must_wait(questions[count], cache(agents + questions[:count]), NOW) for count in range(3)]
    assert waits == [False, False, True]
    forks = ((1, 9900),)
    with_sub_agent = cache([*agents, agent(forks=forks), agent(pauses=(), forks=forks)])
    assert not must_wait(questions[0], with_sub_agent, NOW), "the sub-agent adds only 100 tokens"


def test_only_repeated_misses_in_an_overfull_cache_show_a_shortage():
    agents = [agent() for _ in range(11)]
    assert is_miss(agents[0], 9000, cache(agents))
    assert not is_miss(agents[0], 9000, cache(agents[:10])), "a flush, or another client"
    assert not is_miss(agents[0], 500, cache(agents)), "the template has rewritten the end"
    once = Shortage().add_miss(2.0, NOW)
    assert not once.prolong(NOW).is_shown(NOW) and not once.add_miss(2.0, NOW + 60).is_shown(NOW + 60)
    assert once.add_miss(30.0, NOW + 60).is_shown(NOW + 60), "a slow engine"
    twice = once.add_miss(2.0, NOW + 5)
    assert twice.prolong(NOW + 30).is_shown(NOW + 50) and not twice.is_shown(NOW + 50)


def test_a_prefix_counts_once_with_more_forks_than_a_conversation_keeps():
    parent = agent(50_000)
    sub_agents = []
    for number in range(1, 41):
        parent = parent.add_fork((number, 1000 * number))
        sub_agents.append(agent(1000 * number + 100, forks=parent.forks))
    for live in (sub_agents, sub_agents[-3:], sub_agents[::5]):
        assert Residents([parent, *live]).tokens == 50_000 + 100 * len(live)


def test_a_cold_context_waits_only_if_it_would_displace_a_conversation_that_is_needed_soon():
    agents = [agent() for _ in range(9)]
    cold = agent()
    assert must_wait(cold, cache(agents), NOW)
    assert not must_wait(cold, cache(agents[1:]), NOW)
    assert not must_wait(cold, cache(agents, capacity=0), NOW), "unknown"
    assert not must_wait(cold, cache(agents, rate=100_000.0), NOW), "a short prefill"
    assert not must_wait(cold, cache([agent(pauses=()) for _ in range(9)]), NOW), "none of them comes back"
    paused = [agent(pauses=(30.0,), is_open=False) for _ in range(9)]
    assert not must_wait(cold, cache(paused, running=2), NOW)
    assert must_wait(cold, cache(paused, running=40), NOW)


@pytest.mark.parametrize(("is_open", "seconds"), [(True, 4 * 2 * 9), (False, 4 * 2 * 2)])
def test_a_wait_counts_the_first_steps_that_its_prefill_would_delay(is_open, seconds):
    """After a burst, most of a cache's conversations have not come back yet."""
    newcomers = [agent(pauses=(), is_open=is_open) for _ in range(7)]
    full = cache([agent(), agent(), *newcomers])
    waiting = agent(waiting_since=NOW)
    assert must_wait(waiting, full, NOW + seconds - 1)
    assert not must_wait(waiting, full, NOW + seconds)


def test_many_with_one_deadline_start_early_enough():
    waits = [Wait(NOW + 30, 2.0, number) for number in range(10)] + [Wait(NOW + 100, 2.0, 10)]
    assert list_due(waits[:1], 0.0, 1, NOW) == list_due(waits, 0.0, 2, NOW) == []
    assert list_due(waits, 0.0, 1, NOW) == list(range(10))


def test_a_target_has_room_and_lacks_the_context():
    shared = ((1, 9900),)
    full = cache([agent() for _ in range(9)], place=THERE)
    assert choose_target(agent(), [full]) is None
    assert choose_target(agent(), [full, empty := cache([])]) is empty
    assert choose_target(agent(pauses=()), [empty]) is None
    assert choose_target(agent(forks=shared), [cache([agent(forks=shared)])]) is None


@pytest.mark.parametrize(
    ("at_target", "token_seconds", "stay_seconds", "repays"),
    [(0, None, 30, True), (0, None, 5, False), (8, 0.07, 100, True), (8, 0.099, 100, False), (15, 0.05, 100, False)],
)
def test_a_move_must_repay_its_prefill(at_target, token_seconds, stay_seconds, repays):
    agents = [agent(placed_at=NOW - stay_seconds) for _ in range(18)]
    source = cache(agents, 10**6, token_seconds=0.1)
    target = cache([agent() for _ in range(at_target)], 10**6, THERE, token_seconds=token_seconds)
    assert repays_move(agents[0], source, target, NOW) is repays


@pytest.mark.parametrize(
    ("settings", "tokens"),
    [
        ({"hicache_ratio": 2.0}, 1000),
        ({"enable_hierarchical_cache": True, "hicache_ratio": 2.0, "hicache_size": 0}, 2000),
        ({"enable_hierarchical_cache": True, "hicache_ratio": 2.0, "hicache_size": 100}, 4656),
        ({"enable_hierarchical_cache": True, "hicache_ratio": None, "hicache_size": 0}, 0),
        ({"enable_hierarchical_cache": True, "hicache_ratio": 2.0, "hicache_storage_backend": "mooncake"}, 0),
    ],
)
def test_the_host_tier_is_capacity(settings, tokens):
    engine = {"max_total_num_tokens": 1000, "internal_states": [{"memory_usage": {"kvcache": 20.0}}]}
    assert cache_tokens(engine | settings) == tokens
