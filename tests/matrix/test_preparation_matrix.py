"""Kill the source, the target or the gateway at each stage of a move, and check the answer and what is left behind."""

import asyncio

import pytest
import pytest_asyncio

from tests.support.clients.stream_client import come_back, until
from tests.support.clusters.lenient_timers import lenient_timers
from tests.support.clusters.moves import PROMPT, STOPPED, count_moves, flowing, moving, new_prompt

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]
STAGES = pytest.mark.parametrize("stage", ["queued", "first slice", "later slice", "switch"])


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory):
    folder = tmp_path_factory.mktemp("moves")
    async with moving(folder, **lenient_timers(folder)) as moves:
        yield moves


@pytest_asyncio.fixture(loop_scope="module")
async def moves(shared):
    yield shared
    await shared.reset()


async def reach(moves, stage, headers=None):
    """Start moving a stream from `a`, and stop the step of `b` at this stage."""
    if stage == "switch":
        return await reach_switch(moves, headers)
    await moves.inject("a", "slow", factor=0.2)
    ahead = [await moves.start("a", new_prompt(PROMPT // 2))] if stage == "queued" else []
    seen = await moves.start("a", new_prompt(), headers=headers)
    await moves.inject("a", "clear")
    before = await moves.prefilled("b")
    await moves.inject("b", "slow", factor=3 if stage == "later slice" else STOPPED)
    for number, stream in enumerate([*ahead, seen], 1):
        outcome = await moves.migrate(stream.stream)
        await moves.wait_for_recovery(preparing=number)
    if stage == "later slice":
        await moves.wait_for_prefill("b", before + 256)
        await moves.inject("b", "slow", factor=STOPPED)
    await flowing(seen)
    assert count_moves(seen) == 0
    return seen, outcome


async def reach_switch(moves, headers):
    """A context that stays short needs no slice, so the step that stops is that of the new attempt."""
    await moves.inject("a", "hold", at=10)
    seen = await moves.start("a", new_prompt(8), headers=headers)
    await moves.inject("b", "slow", factor=STOPPED)
    outcome = await moves.migrate(seen.stream)

    async def has_switched():
        record = await moves.cluster.stream(seen.stream)
        return (record.group, record.state) == ("b", "PREFILLING")

    await until(has_switched, 60, "the stream has left its source")
    await moves.inject("a", "clear")
    return seen, outcome


@STAGES
async def test_the_source_dies(moves, stage):
    seen, _ = await reach(moves, stage)
    await moves.kill("a")
    await moves.wait_for_recovery(preparing=0)
    await moves.inject("b", "clear")
    await until(lambda: count_moves(seen) or seen.error, 60, "the stream has moved")
    await moves.check_answers("b", seen)


@STAGES
async def test_the_target_dies(moves, stage):
    seen, outcome = await reach(moves, stage)
    await moves.kill("b")
    status = await outcome()
    await moves.check_answers("a", seen)
    if stage != "switch":
        record = await moves.cluster.stream(seen.stream)
        assert (status.outcome, count_moves(seen), record.migrations) == ("failed", 0, 0)


@pytest.mark.parametrize(
    "stage",
    ["later slice", *(pytest.param(stage, marks=pytest.mark.long) for stage in ("queued", "first slice", "switch"))],
)
async def test_the_gateway_dies(moves, stage):
    cluster = moves.cluster
    seen, _ = await reach(moves, stage, {"x-infctl-resume": "on", "x-infctl-journal": "sync"})
    before = await moves.prefilled("b")
    cluster.processes["gateway"].kill()
    cluster.processes["gateway"].wait(30)
    await moves.stop_streams()
    await moves.inject("b", "clear")
    await cluster.start_gateway(lenient_timers(cluster.folder)["gateway"])
    await moves.wait_until_idle("b")
    assert await moves.prefilled("b") - before < PROMPT / 2, "only the slice under way is finished"
    await cluster.healthy("a", "b")
    moves.tasks.append(asyncio.create_task(come_back(cluster.url, seen)))
    await moves.check_answers("a", seen)


@STAGES
async def test_the_client_leaves(moves, stage):
    await reach(moves, stage)
    before = await moves.prefilled("b")
    await moves.stop_streams()
    await moves.wait_for_recovery(preparing=0)
    await moves.reset()
    assert await moves.prefilled("b") - before < PROMPT / 2


async def test_the_target_dies_after_the_source(moves):
    seen, _ = await reach(moves, "later slice")
    await moves.kill("a")
    await moves.wait_for_recovery(waiting=1)
    await moves.kill("b")
    await moves.cluster.healthy("a", "b")
    await moves.check_answers("a", seen)
    assert count_moves(seen) == 1
