"""Routing with cached candidates gives the same results as routing each request from scratch."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from infctl.domain.model import Endpoint, EndpointState, Role
from infctl.domain.routing import candidates as roster
from infctl.domain.routing.candidates import Candidates
from infctl.domain.routing.pairs import route, serving, undivided
from infctl.domain.routing.selection import Requirements

A = Endpoint("a", "p", 1, "a-1", "http://a", "m", "rev", "tok", 1000, 100, max_running=4, max_queued=4)
GROUPS = [f"g{n}" for n in range(6)]
LAUNCHES = [f"{group}-1" for group in GROUPS]

workers = st.lists(
    st.builds(
        lambda group, size, state, exact, adapters, role, length, version: replace(
            A, group=group, launch=f"{group}-1", max_running=size, state=state, deterministic=exact,
            adapters=adapters, role=role, context_length=length, engine_version=version, node=group[-1:],
        ),
        st.sampled_from(GROUPS),
        st.integers(0, 4),
        st.sampled_from([EndpointState.READY, EndpointState.READY, EndpointState.SUSPECT, EndpointState.DRAINING]),
        st.booleans(),
        st.sampled_from([frozenset(), frozenset({"x"})]),
        st.sampled_from([Role.UNIFIED, Role.UNIFIED, Role.UNIFIED, Role.PREFILL, Role.DECODE]),
        st.sampled_from([500, 1000]),
        st.sampled_from(["1", "2"]),
    ),
    max_size=6,
    unique_by=lambda e: e.group,
)  # fmt: skip
requirements = st.builds(
    Requirements,
    model=st.sampled_from(["m", "m", "m", "other"]),
    revision=st.sampled_from(["", "rev", "newer"]),
    context_length=st.sampled_from([0, 600]),
    exclude_launches=st.frozensets(st.sampled_from(LAUNCHES), max_size=3),
    exclude_groups=st.frozensets(st.sampled_from(GROUPS), max_size=1),
    avoid_node=st.sampled_from(["", "1"]),
    deterministic=st.booleans(),
    adapter=st.sampled_from(["", "", "x"]),
    engine_version=st.sampled_from(["", "1"]),
)
counts = st.dictionaries(st.sampled_from(LAUNCHES), st.integers(0, 9))


@settings(max_examples=150)
@given(
    workers,
    st.lists(
        st.tuples(requirements, counts, counts, st.sampled_from(["", "g1"]), st.booleans(), st.booleans()),
        min_size=1,
        max_size=4,
    ),
)
def test_cached_routing_equals_uncached(
    endpoints: list[Endpoint],
    requests: list[tuple[Requirements, dict[str, int], dict[str, int], str, bool, bool]],
) -> None:
    candidates = Candidates(endpoints)
    for wanted, load, soon, pin, new, urgent in requests:
        options = {
            "pin": pin,
            "ignore_caps": urgent,
            "last_resort": new,
            "is_busy": lambda e, load=load: load.get(e.launch, 0) >= e.queue,
            "soon": soon,
        }
        assert candidates.route(wanted, load, **options) == route(endpoints, wanted, load, **options)  # type: ignore[arg-type]
        plain = Requirements(wanted.model, adapter=wanted.adapter)
        assert candidates.serving(wanted.model, wanted.adapter, pin) == serving(endpoints, plain, pin)
        assert candidates.undivided(wanted.model).endpoints == undivided(endpoints, wanted.model)


def test_deterministic_needs_all_endpoints() -> None:
    exact = replace(A, group="b", launch="b-1", deterministic=True)
    assert Candidates([exact]).deterministic("m")
    assert not Candidates([A, exact]).deterministic("m")
    assert not Candidates([exact]).deterministic("other")


def test_caches_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(roster, "MAX_CACHE_ENTRIES", 8)
    candidates = Candidates([A])
    for number in range(50):
        candidates.serving("m", f"adapter-{number}", f"group-{number}")
        candidates.route(Requirements("m", adapter=f"adapter-{number}"), {})
        candidates.deterministic(f"model-{number}")
    assert max(map(len, (candidates._serving, candidates._eligible, candidates._deterministic))) <= 8
