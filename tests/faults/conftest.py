"""Fixtures that several folders of fault tests share."""

from tests.support.fakes.hub_model import hub  # noqa: F401
