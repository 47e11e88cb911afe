"""Hypothesis profiles, selected by INFCTL_HYPOTHESIS.

`default` and `long` generate the same examples on every run. `search` generates new ones.
"""

import os

from hypothesis import settings

from tests.support.fixed_examples import FIXED, ignore_source_constants

settings.register_profile("default", FIXED, max_examples=50)
settings.register_profile("long", parent=settings.get_profile("default"), max_examples=300)
settings.register_profile("search", parent=settings.get_profile("default"), derandomize=False, max_examples=1500)
settings.load_profile(os.environ.get("INFCTL_HYPOTHESIS") or "default")
if settings().derandomize:
    ignore_source_constants()
