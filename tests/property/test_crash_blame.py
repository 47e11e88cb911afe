"""The promises of docs/concepts/crashes.md, checked on the functions that gateways call, in seeded random histories."""

import copy
import itertools
import random
from dataclasses import dataclass

import pytest

from infctl.domain.routing.blame import poison
from infctl.domain.routing.blame.poison import Crash, Evidence, Status, StreamBlame

SEEDS = range(200)
# The manual's figures.
TEN_MINUTES = 600
HOUR = 3600
DAY = 86_400


@dataclass(eq=False)
class Stream:
    digest: str
    is_starting: bool = True


class Gateway:
    """Feeds the rules and stores their verdicts. Each crash is checked against the promises that always hold."""

    def __init__(self):
        self.now = 0.0
        self.histories = {}
        self.streams = {}
        self.starting = {}
        self.crashes_by_digest = {}
        self._numbers = itertools.count()

    def send(self, digest=None, *, is_starting=True):
        """Return the stream of a new or a repeated request, or None if it is refused."""
        stream = Stream(digest or f"request {next(self._numbers)}", is_starting)
        history = self.histories.get(stream.digest)
        if history and poison.admit(history, self.now, is_any_pending=False) is Status.FAILED:
            return None
        self.streams[stream] = StreamBlame(history.crashes if history else ())
        return stream

    def end(self, stream, *, has_finished):
        blamed = self.streams.pop(stream)
        if blamed.crashes:
            before = self.histories.pop(stream.digest, None)
            after = poison.settle(blamed, before, self.now, has_finished=has_finished, is_starting=stream.is_starting)
            self.histories |= {stream.digest: after} if after else {}

    def crash(self, *streams):
        """Return the launch, and the streams that go on. The others have failed."""
        launch = f"launch {next(self._numbers)}"
        earlier = {stream: self.streams[stream].crashes for stream in streams}
        for stream in streams:
            self.crashes_by_digest.setdefault(stream.digest, set()).add(launch)
            history = self.histories.get(stream.digest)
            self.streams[stream], history = poison.blame(
                self.streams[stream], history, launch, self.now, is_starting=stream.is_starting
            )
            self.histories |= {stream.digest: history} if history else {}
        crash = Crash(launch, [stream for stream in streams if self.streams[stream].status is Status.PENDING])
        evidence = self.gather_evidence()
        histories_before = copy.copy(self.histories)
        verdicts = poison.judge(evidence, crash, self.now)
        assert self.histories == histories_before and poison.judge(evidence, crash, self.now) == verdicts
        self.starting[launch] = verdicts.starting
        self.apply(verdicts)
        survivors = [stream for stream in streams if self.streams[stream].status is Status.FREE]
        self.check_crash(launch, earlier, survivors, verdicts.proven)
        for stream in streams:
            if stream not in survivors:
                self.end(stream, has_finished=False)
        return launch, survivors

    def check_crash(self, launch, earlier, survivors, proven):
        refused = {digest for digest in self.list_refused() if self.histories[digest].last_crash == launch}
        assert all(blamed.status is not Status.PENDING for blamed in self.streams.values()), "nobody waits for ever"
        assert not proven or len(refused) == 1, "of several, none is called poison"
        for digest in self.list_refused():
            assert len(self.crashes_by_digest[digest]) >= 2, "one crash refuses nothing"
            assert self.histories[digest].refused_until - self.now <= DAY
        for stream, crashes in earlier.items():
            may_be_cause = stream.is_starting or bool(crashes)
            if stream.digest in self.list_refused():
                assert stream not in survivors or not may_be_cause  # a copy that was decoding has moved by now
            elif not refused:
                assert (stream in survivors) != may_be_cause
            elif not crashes and stream.digest not in self.histories:
                assert stream in survivors, "the refused request is taken for the cause"

    def gather_evidence(self):
        digests = {stream: stream.digest for stream in self.streams if stream.digest in self.histories}
        return Evidence(self.histories, self.streams, digests, self.starting)

    def apply(self, verdicts):
        self.streams |= verdicts.streams
        self.histories |= verdicts.proven
        for digest in verdicts.cleared:
            del self.histories[digest]

    def list_refused(self):
        return [digest for digest, history in self.histories.items() if history.is_refused(self.now)]

    def seconds_refused(self, digest):
        return self.histories[digest].refused_until - self.now

    def send_bystanders(self, rng, *, most_starting):
        starting = [self.send() for _ in range(rng.randint(0, most_starting))]
        return starting + [self.send(is_starting=False) for _ in range(rng.randint(0, 20))]

    def finish(self, streams):
        for stream in streams:
            stream.is_starting = False
            self.end(stream, has_finished=True)


def run_any_events(rng):
    gateway = Gateway()
    for _ in range(60):
        gateway.now += rng.choice([0, 1, 100, 700])
        streams = list(gateway.streams)
        some = rng.sample(streams, rng.randint(0, len(streams)))
        match rng.choice(["send", "send", "decode", "end", "crash"]):
            case "send":
                for _ in range(rng.randint(1, 4)):
                    gateway.send(rng.choice("abcdef"))
            case "decode":
                for stream in some:
                    stream.is_starting = False
            case "end" if some:
                gateway.end(some[0], has_finished=rng.random() < 0.5)
            case "crash":
                gateway.crash(*some)
    return gateway


def test_promises_hold_in_any_order_of_events():
    gateways = [run_any_events(random.Random(seed)) for seed in SEEDS]
    histories = [history for gateway in gateways for history in gateway.histories.values()]
    assert {history.is_proven for history in histories if history.times_blamed >= 2} == {True, False}


def test_poison_costs_two_crashes_and_no_other_request_is_refused():
    for rng in map(random.Random, SEEDS):
        gateway = Gateway()
        _, decoding = gateway.crash(gateway.send("poison"), *gateway.send_bystanders(rng, most_starting=7))
        assert gateway.list_refused() == []
        moved = rng.sample(decoding, rng.randint(0, len(decoding)))
        was_alone = gateway.starting == dict.fromkeys(gateway.starting, 1)
        new = gateway.send_bystanders(rng, most_starting=20)
        _, survivors = gateway.crash(gateway.send("poison"), *moved, *new)
        assert survivors == (moved + new if was_alone else new)
        assert gateway.list_refused() == ["poison"] and gateway.histories["poison"].is_proven
        assert gateway.send("poison") is None and gateway.seconds_refused("poison") == HOUR


def test_late_poison_moves_once_and_is_refused_after_four_crashes():
    for rng in map(random.Random, SEEDS):
        gateway = Gateway()
        crashes_by_try = []
        while stream := gateway.send("poison", is_starting=False):
            crashes_by_try.append(0)
            while stream in gateway.streams:
                _, survivors = gateway.crash(stream, *gateway.send_bystanders(rng, most_starting=20))
                gateway.finish(survivor for survivor in survivors if survivor is not stream)
                crashes_by_try[-1] += 1
        assert crashes_by_try == [2, 1, 1] and gateway.list_refused() == ["poison"]


@pytest.mark.parametrize("are_starting", list(itertools.product([True, False], repeat=4)))
def test_request_is_refused_by_its_fourth_crash_wherever_they_come(are_starting):
    gateway = Gateway()
    stream = gateway.send("poison")
    for is_starting in are_starting:
        if stream := (stream if stream in gateway.streams else gateway.send("poison")):
            stream.is_starting = is_starting
            gateway.crash(stream)
    assert gateway.list_refused() == ["poison"]


@pytest.mark.parametrize(("first", "second"), [(1, 1), (20, 0)], ids=["two suspects", "a burst"])
def test_weak_evidence_refuses_for_ten_minutes(first, second):
    gateway = Gateway()
    gateway.crash(gateway.send("a"), *(gateway.send(str(number)) for number in range(first)))
    gateway.crash(gateway.send("a"), *(gateway.send(str(number)) for number in range(second)))
    assert not gateway.histories["a"].is_proven and gateway.seconds_refused("a") == TEN_MINUTES


def test_each_refusal_lasts_twice_as_long_up_to_a_day():
    gateway = Gateway()
    gateway.crash(gateway.send("poison"))
    hours = []
    for _ in range(30):
        gateway.crash(gateway.send("poison"))
        hours.append(gateway.seconds_refused("poison") / HOUR)
        gateway.now += gateway.seconds_refused("poison")
    assert hours == [1, 2, 4, 8, 16] + [24] * 25


@pytest.mark.parametrize("has_finished", [True, False], ids=["finished", "cancelled"])
def test_suspect_is_cleared_by_a_retry_that_decodes(has_finished):
    gateway = Gateway()
    gateway.crash(gateway.send("a"))
    gateway.end(gateway.send("a", is_starting=False), has_finished=has_finished)
    gateway.crash(gateway.send("a"))
    assert gateway.list_refused() == []


def test_crashes_with_another_cause_count_against_nobody():
    for rng in map(random.Random, SEEDS):
        gateway = run_any_events(rng)
        launches = {launch for crashes in gateway.crashes_by_digest.values() for launch in crashes}
        gateway.apply(poison.clear(gateway.gather_evidence(), launches))
        assert gateway.histories == {} and set(gateway.streams.values()) <= {StreamBlame()}
