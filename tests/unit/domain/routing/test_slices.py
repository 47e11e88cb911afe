"""When a moving stream gets a slice, switches or stays, and where a slice may end."""

from dataclasses import replace

import pytest

from infctl.domain.routing.moves.slices import Caching, Context, Round, Source, Step, decide
from infctl_daemon.gateway.request.generation import PromptImage
from infctl_daemon.gateway.scheduler.moves.slice_request import find_cut

LOST = Context(Source.LOST, Caching.SLICES, tokens=120_000)
HEALTHY = replace(LOST, source=Source.HEALTHY)
UNCACHEABLE = Context(Source.STALLED, Caching.NONE, tokens=120_000, stalled_seconds=13)
EMPTY = Round(rate=10_000)
FULL = Round(rate=10_000, seconds=0.6)
CASES = {
    "a crash gets long slices": (LOST, EMPTY, Step.SLICE, 6000),
    "a planned move gets short ones": (HEALTHY, EMPTY, Step.SLICE, 2500),
    "gateways share a round": (LOST, replace(EMPTY, gateways=2), Step.SLICE, 3000),
    "an unknown rate starts small": (LOST, Round(rate=0), Step.SLICE, 256),
    "a slow engine still advances": (HEALTHY, Round(rate=50), Step.SLICE, 256),
    "a full round takes nothing": (replace(LOST, tokens=100), FULL, Step.END_ROUND, 0),
    "a lost stream needs no last slice": (replace(LOST, cached=115_000), EMPTY, Step.SWITCH, 120_000),
    "a live one does not trust the index": (replace(HEALTHY, cached=119_990), EMPTY, Step.SLICE, 120_000),
    "a short tail switches": (replace(HEALTHY, cached=119_500, confirmed=119_500), EMPTY, Step.SWITCH, 120_000),
    "a tiny context needs no slice": (replace(HEALTHY, tokens=64), EMPTY, Step.SWITCH, 64),
    "a tail is never most of the context": (replace(HEALTHY, tokens=1000), EMPTY, Step.SLICE, 1000),
    "a fast source is not chased for ever": (replace(HEALTHY, catch_ups=2), EMPTY, Step.SWITCH, 120_000),
    "no slice follows a switch": (HEALTHY, Round(10_000, 0.01, has_switch=True), Step.END_ROUND, 0),
    "a stream that ends sooner stays": (replace(HEALTHY, seconds_left=11), EMPTY, Step.SKIP, 0),
    "a whole context goes alone": (replace(LOST, caching=Caching.WHOLE), Round(10_000, 0.01), Step.END_ROUND, 0),
    "a stall has outlasted the move": (UNCACHEABLE, replace(EMPTY, backlog=120_000), Step.SWITCH, 120_000),
    "but not its queue": (UNCACHEABLE, replace(EMPTY, backlog=240_000), Step.SKIP, 0),
}


@pytest.mark.parametrize(("context", "current", "step", "end"), CASES.values(), ids=CASES)
def test_decide(context, current, step, end):
    assert decide(context, current) == (step, end)


@pytest.mark.parametrize(
    ("tokens", "ids", "images"), [(100, 100, 0), (101, 119, 2), (1000, 200, 2), (1301, 516, 3), (1800, 600, 3)]
)
def test_a_slice_splits_no_image(tokens, ids, images):
    assert find_cut(tokens, [PromptImage(position, 400, 0) for position in (100, 103, 500)]) == (ids, images)
