"""Hypothesis draws the same examples on every run, unless INFCTL_HYPOTHESIS is `search`."""

import os

from hypothesis import settings

from tests.support.fixed_examples import FIXED, ignore_source_constants

searches = os.environ.get("INFCTL_HYPOTHESIS") == "search"
settings.register_profile("unit", FIXED, max_examples=1000 if searches else 100, derandomize=not searches)
if settings.default.max_examples == 100:  # else the property tests have loaded their profile
    settings.load_profile("unit")
if not searches:
    ignore_source_constants()
