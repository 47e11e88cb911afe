"""The plot of the agents' benchmark, read by its own axes. The samples are made up."""

from collections import Counter
from xml.etree import ElementTree

import pytest

from bench.recovery import conversations
from bench.recovery.conversations import ROUTER, Marks
from tests.simulation.agents import Step
from tests.simulation.scenario import Outcome

CRASH_AT = 1000.0


def make_outcome(*, rate_before, rate_during, rate_after):
    """The replica is away for 100 s. Each step has one token."""
    steps = []
    for second in range(-40, 190):
        rate = rate_before if second < 0 else rate_during if second < 100 else rate_after
        steps += [Step(0, [CRASH_AT + second, CRASH_AT + second + 0.5], [300])] * rate
    return Outcome(len(steps), Counter(), 0.0, [3], {}, [], steps, CRASH_AT)


def test_axes_show_each_routers_rates_and_events():
    runs = {
        "infctl": (make_outcome(rate_before=6, rate_during=4, rate_after=7), Marks(back=100)),
        ROUTER: (make_outcome(rate_before=6, rate_during=2, rate_after=1), Marks(back=120)),
    }
    svg = ElementTree.fromstring(conversations._draw_crash(runs))
    texts = svg.findall(".//{*}text")
    x_of = {text.text: float(text.get("x")) for text in texts if text.get("text-anchor") == "middle"}
    colour_of = {text.text: text.get("fill") for text in texts}
    grid = [float(line.get("y1")) for line in svg.findall("{*}line[@stroke-opacity]")]  # by rate

    def read_rates(name):
        polyline = svg.find(f"{{*}}polyline[@stroke='{colour_of[name]}']")
        points = dict(map(float, point.split(",")) for point in polyline.get("points").split())
        return [grid.index(points[x_of[seconds]]) for seconds in ("-20", "0", "20", "100", "180")]

    assert read_rates("infctl") == [6, 6, 4, 4, 7]
    assert read_rates(ROUTER) == [6, 6, 2, 2, 1]
    events = {line.get("stroke"): float(line.get("x1")) for line in svg.findall("{*}line[@stroke-dasharray]")}
    assert events[colour_of["crash"]] == x_of["crash"] == x_of["0"]
    assert events[colour_of["infctl"]] == x_of["the replica is back"] == x_of["100"]
    assert events[colour_of[ROUTER]] == x_of["120"]
    assert {"Seconds since the crash", "Steps a second (10 s average)"} <= x_of.keys()


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["--plot"], "needs a FILE.svg"),
        (["--plot", "missing/crash.svg"], "folder that exists"),
        (["--plot", "crash.svg", "--only", "a"], "event b"),
        (["--plot", "crash.svg"], "make peers"),
        (["--plot", "crash.svg", "--only", "bx"], "letters abcdef"),
    ],
)
async def test_plot_that_cannot_be_drawn_is_refused_before_the_run(monkeypatch, tmp_path, args, message):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit, match=message):
        await conversations.run(args, quick=False)
