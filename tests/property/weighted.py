"""A Hypothesis state machine whose actions have weights.

Hypothesis picks rules uniformly and disables some for a whole run. Where each step depends on the previous one, such
runs rarely get far. Here a single rule draws among the enabled actions by weight.
"""

from collections.abc import Callable
from typing import Any, ClassVar

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

Body = Callable[..., None]


def action(
    weight: int, when: Callable[[Any], object] = lambda model: True, **strategies: st.SearchStrategy[Any]
) -> Any:
    """Mark a method as an action: possible `when`, called with one draw of each of `strategies`."""

    def mark(body: Body) -> Body:
        body.__dict__["action"] = (weight, when, strategies)
        return body

    return mark


class WeightedModel(RuleBasedStateMachine):
    """A state machine of which every step is one of its actions. `counts` tells what was done in all runs together."""

    counts: ClassVar[dict[str, int]]
    _actions: ClassVar[dict[str, tuple[int, Callable[[Any], object], dict[str, st.SearchStrategy[Any]]]]]

    def __init_subclass__(cls) -> None:
        cls._actions = {name: body.action for name, body in vars(cls).items() if hasattr(body, "action")}
        cls.counts = dict.fromkeys(cls._actions, 0)

    @classmethod
    def assert_coverage(cls) -> None:
        """Fail if the runs so far hardly exercised the model. Only a long run must reach the rarest actions."""
        rare = [name for name, count in cls.counts.items() if count < 4]
        allowed = 0 if settings().max_examples >= 250 else len(cls.counts) // 4
        assert len(rare) <= allowed, f"hardly ever run: {rare}"

    @rule(data=st.data())
    def something_happens(self, data: st.DataObject) -> None:
        possible = [name for name, (weight, when, _) in self._actions.items() if when(self) for _ in range(weight)]
        name = data.draw(st.sampled_from(possible), label="action")
        strategies = self._actions[name][2]
        type(self).counts[name] += 1
        getattr(self, name)(**{key: data.draw(draws, label=key) for key, draws in strategies.items()})
