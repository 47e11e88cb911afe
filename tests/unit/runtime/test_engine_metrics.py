"""Engines' pages merge into one that Prometheus accepts."""

from infctl_daemon.runtime.engine_metrics import MergedPage

PAGE = r"""# TYPE sglang:a gauge
sglang:a{note="} \",group=",group="x",subgroup="y"} 1e-05
# TYPE process_open_fds gauge
process_open_fds 3
# TYPE sglang:b gauge
sglang:b +Inf
sglang:b{cut="
"""
MERGED = r"""# TYPE sglang:a gauge
sglang:a{group="g1",note="} \",group=",exported_group="x",subgroup="y"} 1e-05
sglang:a{group="g2",note="} \",group=",exported_group="x",subgroup="y"} 1e-05
# TYPE sglang:b gauge
sglang:b{group="g1"} +Inf
sglang:b{group="g2"} +Inf
"""


def test_each_family_and_each_label_appears_once():
    page = MergedPage()
    page.add("g1", PAGE)
    page.add("g2", PAGE)
    assert page.encode() == MERGED
