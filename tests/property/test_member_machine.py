"""The state machine of one host's share of a multi-host launch, under any order of events.

The model covers the store, the owner, the network and the executor. The two watches deliver keys late, in any order or
through a relist. Store writes may apply late or never, and processes die unnoticed. The daemon crashes after any prefix
of its effects, and its successor adopts or kills the processes before it reads the store.
"""

from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant

from infctl.domain.causes import Cause, traits
from infctl.domain.group import member as machine
from infctl.domain.group import member_events as ev
from infctl.domain.group.member import ALIVE, MAX_FAILED_PROBES, Member, Phase
from infctl.store.codec import decode
from infctl.store.records.cluster import GroupSpec, Host, LaunchPlan, LaunchRecord, RankPart
from infctl_daemon.node.cluster.snapshot import ClusterSnapshot
from infctl_daemon.node.groups.members import MemberRegistry
from tests.property.launch_store import Key, LaunchStoreModel
from tests.property.weighted import action

pytestmark = pytest.mark.timeout(300)  # a bound on hangs, not on the speed of the machine
RANKS = 2
SPEC = GroupSpec(
    name="g", pool="p", node="z", hosts=[Host(node="z"), Host(node="me")], model_path="/m", max_running=1,
    max_queued=1, tp=4,
)  # fmt: skip
# our own part is why the launch is over: never without a notice
LOCAL_FAILURES = ev.ProcessExited | ev.PartRefused | ev.PartGone | ev.PartFound | ev.LeaderProbed | ev.TimerFired
# somebody else, or the store, has ended it
REMOTE_ENDINGS = ev.FaultSeen | ev.LaunchClosed | ev.PlanSeen


@dataclass
class Timer:
    name: str
    launch: str
    due: float


@dataclass
class Recorded:
    """The state file of the part."""

    launch: str = ""
    unfinished: bool = False
    loaded: bool = False


class MemberModel(LaunchStoreModel):
    def __init__(self) -> None:
        super().__init__()
        self.now = 50.0
        # the owner: `leader` is the launch of which node-rank 0 runs
        self.leader = ""
        self.listens = False
        self.reachable = True
        self.daemon = True
        self.ending = ""
        # this host
        self.alive: dict[str, int] = {}
        self.started: dict[str, int] = {}
        self.recorded = Recorded()
        self.late_writes: list[ev.WriteFault] = []
        self.crashes = 0
        self.prefix: int | None = None
        self.adopts = False
        self.finale = ""
        self.counts.setdefault("a_part_is_adopted", 0)
        self.counts.setdefault("two_classes_end_it", 0)
        self.counts.setdefault("node_rank_0_goes_first", 0)
        self.start_daemon()

    def start_daemon(self) -> None:
        recorded = self.recorded
        self.member = Member("g", launch="" if recorded.unfinished else recorded.launch)
        self.work: list[ev.MemberEffect] = []
        self.inbox: list[ev.MemberEvent] = []
        self.posted: list[ev.MemberEvent] = []
        self.timers: list[Timer] = []
        self.published: dict[str, str] = {}
        self.known_ended: set[str] = set()
        self.failed_probes = 0
        self.restart_watches()
        self.seen: set[Key] = set()
        context: Any = SimpleNamespace(
            node="me", cluster=ClusterSnapshot(), state=SimpleNamespace(read=lambda _: self.recorded)
        )
        self.members = MemberRegistry(context)
        self.cluster: ClusterSnapshot = context.cluster
        loop: Any = SimpleNamespace(post=self.posted.append)
        self.members.loops["g"] = loop

    @initialize(finale=st.sampled_from(["death", "host", "planned", "lease", "relaunch"]))
    def a_launch_is_planned(self, finale: str) -> None:
        self.finale = finale
        self.the_store_is_listed()
        self.the_owner_claims()
        self.the_owner_plans()

    # what our daemon hears
    def apply_change(self, key: Key, value: bytes | None) -> None:
        if value is None:
            self.seen.discard(key)
        else:
            self.seen.add(key)
        self.members.changed(key, value)
        if key[:3] == ("groups", "g", "ranks"):
            self.cluster.set_part(key[3], key[4], decode(RankPart, value) if value else None)

    @action(20, lambda self: not self.listed)
    def the_store_is_listed(self) -> None:
        for prefix in ("groups", "faults"):
            for key in sorted(k for k in self.keys if k[0] == prefix):
                self.apply_change(key, self.keys[key])
        self.members.begin()
        self.listed = True

    @action(25, lambda self: any(self.news.values()), first=st.booleans())
    def a_change_is_heard_of(self, first: bool) -> None:
        """The order of one watch is kept, that between the two is not."""
        groups = self.news["groups"]
        faults = self.news["faults"]
        news = groups if groups and (first or not faults) else faults
        self.apply_change(*news.pop(0))

    @action(1, lambda self: self.listed, prefix=st.sampled_from(["groups", "faults"]))
    def a_watch_lists_anew(self, prefix: str) -> None:
        present = sorted(k for k in self.keys if k[0] == prefix)
        gone = sorted(k for k in self.seen if k[0] == prefix and k not in self.keys)
        self.news[prefix].clear()
        for key in (*gone, *present):
            self.apply_change(key, self.keys.get(key))

    # the owner
    @action(2, lambda self: self.daemon and not self.leader and (not self.launch_count or self.ended(self.launch)))
    def the_owner_claims(self) -> None:
        for key in [k for k in self.keys if k[:3] == ("groups", "g", "launches")]:
            self.delete(key)
        self.launch_count += 1
        self.ending = ""
        self.put(self.record_key(self.launch), LaunchRecord(launch=self.launch, group="g", node="z"))

    @action(1, lambda self: self.launch_count and self.launch_count < 6, sure=st.sampled_from([False, False, True]))
    def another_owner_claims(self, sure: bool) -> None:
        """The group was moved while the launch ran, and the old owner's engine is killed."""
        if sure:
            self.delete(self.owner_key(self.launch))
            self.leader = ""
            self.listens = False
            self.daemon = True
            self.the_owner_claims()

    def may_plan(self) -> bool:
        return self.daemon and self.launch_count > 0 and not self.ended(self.launch)

    @action(25, lambda self: self.may_plan() and self.plan_key(self.launch) not in self.keys)
    def the_owner_plans(self) -> None:
        self.leader = self.launch
        self.listens = False
        plan = LaunchPlan(
            launch=self.launch, group="g", owner="z", spec=SPEC, served_model="m", revision="r", leader="127.0.0.1",
            rendezvous=1, url="http://127.0.0.1:1",
        )  # fmt: skip
        self.put(self.plan_key(self.launch), plan)

    @action(15, lambda self: self.may_plan() and self.leader and self.owner_key(self.launch) not in self.keys)
    def the_owner_says_its_part(self) -> None:
        part = RankPart(launch=self.launch, group="g", node="z", node_rank=0, state="loading")
        self.put(self.owner_key(self.launch), part)

    @action(1, lambda self: self.daemon and self.leader)
    def the_store_loses_the_owner(self) -> None:
        """Its lease; the engine goes on."""
        self.daemon = False
        self.delete(self.owner_key(self.launch))

    @action(5, lambda self: not self.daemon)
    def the_owner_comes_back(self) -> None:
        self.daemon = True
        if not self.leader and self.launch_count and not self.ended(self.launch):
            self.write_fault(self.launch, Cause.HOST_REBOOTED)

    @action(1, lambda self: self.leader, daemon=st.booleans())
    def node_rank_0_dies(self, daemon: bool) -> None:
        """With its daemon, or seen by it."""
        self.leader = ""
        self.listens = False
        if self.daemon and daemon:
            self.daemon = False
        elif self.daemon:
            self.write_fault(self.launch, Cause.CRASH)
        self.delete(self.owner_key(self.launch))

    @action(2, lambda self: self.daemon and self.leader and not self.ended(self.launch))
    def a_planned_end_begins(self) -> None:
        self.ending = self.launch
        self.write_fault(self.launch, Cause.DRAINED)

    @action(3, lambda self: self.daemon and self.leader and self.ended(self.leader))
    def node_rank_0_has_left(self) -> None:
        self.leader = ""
        self.listens = False
        self.delete(self.owner_key(self.launch))

    @action(1, lambda self: True)
    def the_network_between_hosts_is_cut_or_mended(self) -> None:
        self.reachable = not self.reachable

    @action(1, lambda self: any(k[0] == "faults" for k in self.keys))
    def a_notice_ends(self) -> None:
        """Minutes after it was written."""
        self.delete(next(k for k in self.keys if k[0] == "faults"))

    # the executor
    def feed(self, event: ev.MemberEvent) -> None:
        before = self.member
        after, effects = machine.step(before, event, self.now)
        self.check(before, event, after, effects)
        self.member = after
        prefix = self.prefix
        self.prefix = None
        for index, effect in enumerate(effects):
            if prefix is not None and index >= prefix:
                break
            self.execute(effect)
        if prefix is not None:
            self.crash()

    def execute(self, effect: ev.MemberEffect) -> None:
        match effect:
            case ev.SetTimer(name, launch, delay):
                assert delay > 0
                self.timers = [t for t in self.timers if t.name != name]
                self.timers.append(Timer(name, launch, self.now + delay))
            case ev.Announce():
                pass
            case ev.SayPart(launch, state):
                if state:
                    self.published[launch] = state
                else:
                    self.published.pop(launch, None)
            case ev.KillPart(launch):
                if ev.SpawnPart(launch) in self.work:
                    self.work.remove(ev.SpawnPart(launch))
                    self.inbox.append(ev.PartRefused(launch, "ended before it was started"))
                self.work.append(effect)
            case _:
                self.work.append(effect)

    def crash(self) -> None:
        """Our daemon dies; what it sent may still take effect. The next one knows the state file and the processes."""
        self.crashes += 1
        self.late_writes += [w for w in self.work if isinstance(w, ev.WriteFault)]
        recorded = self.recorded
        self.start_daemon()
        if not recorded.unfinished:
            return
        if self.adopts and self.alive.get(recorded.launch) == RANKS:
            self.counts["a_part_is_adopted"] += 1
            self.feed(ev.PartAdopted(recorded.launch, recorded.loaded))
        else:
            self.feed(ev.PartFound(recorded.launch, Cause.DAEMON_RESTARTED, "not all of it lives"))

    def on_host(self, effect: ev.MemberEffect, succeeds: bool) -> ev.MemberEvent | None:
        match effect:
            case ev.SpawnPart(launch):
                running = [x for x, ranks in self.alive.items() if ranks]
                assert not running, f"{launch} starts beside {running}"
                self.recorded = Recorded(launch, unfinished=True)
                if not succeeds:
                    return ev.PartRefused(launch, "no such file")
                self.started[launch] = self.started.get(launch, 0) + 1
                self.alive[launch] = RANKS
                return ev.PartSpawned(launch, 1)
            case ev.AwaitPart(launch):
                if self.alive.get(launch) == RANKS and self.leader == launch:
                    self.listens = self.recorded.loaded = True
                    return ev.PartLoaded(launch, RANKS)
                if self.alive.get(launch) == RANKS and self.member.launch == launch and self.member.phase in ALIVE:
                    self.work.append(effect)  # node-rank 0 has not come yet
                return None
            case ev.KillPart(launch):
                self.alive[launch] = 0
                if self.recorded.launch == launch:
                    self.recorded.unfinished = False
                return ev.PartGone(launch)
            case ev.ProbeLeader(launch):
                return ev.LeaderProbed(launch, self.leader == launch and self.listens and self.reachable)
        raise AssertionError(effect)

    # what holds after every step
    def check(self, before: Member, event: ev.MemberEvent, after: Member, effects: tuple[ev.MemberEffect, ...]) -> None:
        kinds = [type(e) for e in effects]
        same = event.launch == before.launch
        planned = isinstance(event, ev.FaultSeen) and traits(event.reason).planned
        if isinstance(event, ev.FaultSeen | ev.LaunchClosed):
            self.known_ended.add(event.launch)
        if isinstance(event, ev.LeaderProbed) and same:
            self.failed_probes = 0 if event.reached else self.failed_probes + 1
        if after.launch != before.launch or (isinstance(event, ev.OwnerBack) and same):
            self.failed_probes = 0
        if isinstance(event, ev.StoreFailed):
            assert after == before and not {ev.KillPart, ev.SpawnPart} & set(kinds), "an unknown answer did something"
        if ev.KillPart in kinds:
            leaving = before.phase is Phase.LEAVING
            assert isinstance(event, LOCAL_FAILURES | REMOTE_ENDINGS) or (
                leaving and isinstance(event, ev.OwnerAway) and event.lost
            ), f"kills on {event}"
            if before.phase in ALIVE and isinstance(event, LOCAL_FAILURES):
                assert ev.WriteFault in kinds, "kills without a notice"
            if isinstance(event, REMOTE_ENDINGS):
                assert ev.WriteFault not in kinds, "another one's end is told as ours"
            if isinstance(event, ev.LeaderProbed):
                assert before.owner_away and self.failed_probes >= MAX_FAILED_PROBES and before.phase is Phase.SERVING
                self.counts["two_classes_end_it"] += 1
            if planned:
                assert before.owner_lost, "goes before node-rank 0"
            if leaving and isinstance(event, ev.TimerFired):
                assert event.name == "leave"
        if planned and same and before.phase in ALIVE and not before.owner_lost:
            assert after.phase is Phase.LEAVING and ev.SetTimer("leave", after.launch, after.leave) in effects
            self.counts["node_rank_0_goes_first"] += 1
        if isinstance(event, ev.ProcessExited | ev.PartRefused) and same and before.phase in ALIVE:
            assert after.phase is Phase.ENDING and {ev.KillPart, ev.WriteFault} <= set(kinds), "a death goes unheard"
        if isinstance(event, ev.FaultSeen | ev.LaunchClosed) and same and before.phase in ALIVE:
            assert after.phase in (Phase.LEAVING, Phase.ENDING), "lives on after its end was told"
        if before.phase is Phase.ENDING and after.phase is not Phase.ENDING:
            assert not self.alive.get(before.launch), "goes on while processes of the old launch run"
            over = before.launch != self.launch or self.ended(before.launch)
            assert over, "goes on without a notice"
        for effect in effects:
            if isinstance(effect, ev.SpawnPart):
                assert effect.launch not in self.known_ended, "begins what is over"
                assert before.phase in (Phase.IDLE, Phase.ENDING)
        born = ev.PlanSeen | ev.PartFound | ev.PartAdopted
        if not same and not isinstance(event, born):
            assert after.phase is before.phase and not effects, "an event of another launch did something"

    @invariant()
    def at_most_one_launch_runs(self) -> None:
        assert sum(1 for ranks in self.alive.values() if ranks) <= 1

    @invariant()
    def no_launch_was_started_twice(self) -> None:
        assert all(count == 1 for count in self.started.values()), self.started

    # the world goes on
    @action(
        40,
        lambda self: self.work,
        pick=st.integers(0, 63),
        fate=st.sampled_from(["done", "done", "done", "unknown-done", "unknown-lost", "unknown-late"]),
    )
    def work_gets_done(self, pick: int, fate: str) -> None:
        effect = self.work.pop(pick % len(self.work))
        if not isinstance(effect, ev.WriteFault):
            if (answer := self.on_host(effect, fate != "unknown-lost")) is not None:
                self.inbox.append(answer)
            return
        if fate in ("done", "unknown-done"):
            self.write_fault(effect.launch, effect.reason)
        if fate == "unknown-late":
            self.late_writes.append(effect)
        self.inbox.append(ev.FaultWritten(effect.launch) if fate == "done" else ev.StoreFailed(effect.launch))

    @action(2, lambda self: self.late_writes, pick=st.integers(0, 63))
    def a_write_takes_effect_late(self, pick: int) -> None:
        ghost = self.late_writes.pop(pick % len(self.late_writes))
        self.write_fault(ghost.launch, ghost.reason)

    @action(40, lambda self: self.inbox, pick=st.integers(0, 63), twice=st.booleans())
    def news_of_the_host_arrive(self, pick: int, twice: bool) -> None:
        event = self.inbox.pop(pick % len(self.inbox))
        crashes = self.crashes
        self.feed(event)
        if twice and crashes == self.crashes:
            self.feed(event)

    @action(40, lambda self: self.posted)
    def news_of_the_store_arrive(self) -> None:
        self.feed(self.posted.pop(0))

    @action(2, lambda self: any(self.alive.values()), is_noticed=st.sampled_from([True, True, False]))
    def a_rank_dies(self, is_noticed: bool) -> None:
        """Unseen only where no daemon is there to see it."""
        launch = next(x for x, ranks in self.alive.items() if ranks)
        self.alive[launch] -= 1
        self.inbox.append(ev.ProcessExited(launch, 1, "sglang::scheduler_TP1", "SIGKILL"))
        if not is_noticed:
            self.crash()

    @action(4, lambda self: self.timers, pick=st.integers(0, 63), far=st.booleans())
    def a_timer_fires(self, pick: int, far: bool) -> None:
        timer = self.timers[pick % len(self.timers)]
        if timer.due > self.now + 30.0 and not far:
            return
        self.fire(timer)

    def fire(self, timer: Timer) -> None:
        self.timers.remove(timer)
        self.now = max(self.now, timer.due)
        self.feed(ev.TimerFired(timer.name, timer.launch))

    @action(2, lambda self: self.launch_count > 1, pick=st.integers(0, 63), kind=st.integers(0, 9))
    def an_old_launch_is_heard_of(self, pick: int, kind: int) -> None:
        old = f"g-{1 + pick % (self.launch_count - 1)}"
        if old == self.member.launch or old not in self.started:
            return
        self.feed(
            [
                ev.ProcessExited(old, 9, "scheduler"),
                ev.PartSpawned(old, 9),
                ev.PartLoaded(old, RANKS),
                ev.PartRefused(old, "late"),
                ev.PartGone(old),
                ev.FaultWritten(old),
                ev.StoreFailed(old),
                ev.OwnerAway(old),
                ev.LeaderProbed(old, False),
                ev.TimerFired("load", old),
            ][kind]
        )

    @action(1, lambda self: self.crashes < 3, prefix=st.integers(0, 3), adopts=st.booleans())
    def the_daemon_will_die_within_its_next_plan(self, prefix: int, adopts: bool) -> None:
        self.prefix = prefix
        self.adopts = adopts

    # the end
    def teardown(self) -> None:
        """The store answers, the network is whole, nothing dies, all news arrive: then the part serves, or is over."""
        self.prefix = None
        self.reachable = True
        for ghost in self.late_writes:
            self.write_fault(ghost.launch, ghost.reason)
        self.late_writes = []
        self.settle()
        if self.member.phase is Phase.SERVING and self.member.launch == self.leader:
            getattr(self, f"then_{self.finale}")()

    def then_death(self) -> None:
        launch = self.leader
        self.a_rank_dies(True)
        self.settle()
        assert self.ended(launch) and not self.alive[launch]

    def then_host(self) -> None:
        """The owner's host dies with everything on it, and stays away: a member writes the notice."""
        launch = self.leader
        self.daemon = False
        self.leader = ""
        self.listens = False
        self.delete(self.owner_key(launch))
        self.settle()
        assert self.ended(launch) and not self.alive[launch]
        assert self.member.end_reason == Cause.HOST_LOST

    def then_lease(self) -> None:
        """The store loses the owner, whose engine goes on: for ever, if need be."""
        launch = self.leader
        self.daemon = False
        self.delete(self.owner_key(launch))
        self.settle()
        for _ in range(10):
            self.fire(next(t for t in self.timers if t.name == "probe"))
            self.settle()
        assert self.alive[launch] == RANKS and not self.ended(launch) and self.member.phase is Phase.SERVING

    def then_planned(self) -> None:
        launch = self.leader
        was_lost = self.member.owner_lost
        has_owner_key = self.owner_key(launch) in self.keys
        self.a_planned_end_begins()
        if has_owner_key and not was_lost:
            self.settle(timers=False)
            assert self.alive[launch] == RANKS, "goes before node-rank 0"
        self.node_rank_0_has_left()
        self.settle(timers=not (has_owner_key or was_lost))  # of one that never said that it was there nobody hears
        assert not self.alive[launch]

    def then_relaunch(self) -> None:
        old = self.leader
        self.another_owner_claims(True)
        self.the_owner_plans()
        self.the_owner_says_its_part()
        self.settle()
        assert not self.alive[old] and self.alive[self.launch] == RANKS
        assert self.member.phase is Phase.SERVING

    def settle(self, timers: bool = True) -> None:
        for _ in range(400):
            if not self.listed:
                self.the_store_is_listed()
            elif any(self.news.values()):
                self.a_change_is_heard_of(True)
            elif self.posted:
                self.news_of_the_store_arrive()
            elif self.inbox:
                self.feed(self.inbox.pop(0))
            elif self.ready_work():
                effect = self.ready_work()[0]
                self.work.remove(effect)
                if isinstance(effect, ev.WriteFault):
                    self.write_fault(effect.launch, effect.reason)
                    self.inbox.append(ev.FaultWritten(effect.launch))
                elif (answer := self.on_host(effect, True)) is not None:
                    self.inbox.append(answer)
            elif self.resting() or not timers:
                break
            else:
                assert self.timers, f"waits for nothing: {self.member}"
                self.fire(min(self.timers, key=lambda t: t.due))
            self.at_most_one_launch_runs()
            self.no_launch_was_started_twice()
        else:
            raise AssertionError(f"does not come to rest: {self.member}")
        if timers:
            self.at_rest()

    def ready_work(self) -> list[ev.MemberEffect]:
        """A part that waits for node-rank 0 is not ready to go on."""
        return [w for w in self.work if not isinstance(w, ev.AwaitPart) or self.leader == w.launch]

    def resting(self) -> bool:
        phase = self.member.phase
        launch = self.member.launch
        if phase is Phase.SERVING and self.member.owner_away:
            return self.leader == launch and self.member.unreached == 0 and any(t.name == "probe" for t in self.timers)
        return phase in (Phase.IDLE, Phase.SERVING)

    def at_rest(self) -> None:
        running = [x for x, ranks in self.alive.items() if ranks]
        if self.member.phase is Phase.SERVING:
            launch = self.member.launch
            assert running == [launch] and self.alive[launch] == RANKS
            assert launch == self.launch and not self.ended(launch), "lives on though it is over"
            assert self.published == {launch: "loaded"}
        else:
            assert not running and not self.published, "something of a launch that is over is left"
            assert not self.recorded.unfinished
            planned = self.plan_key(self.launch) in self.keys
            assert not planned or self.ended(self.launch), "a launch was planned, and its part is not there"


MemberModel.TestCase.settings = settings(stateful_step_count=80)


class TestMemberMachine(MemberModel.TestCase):  # type: ignore[misc, name-defined]
    def runTest(self) -> None:
        super().runTest()
        MemberModel.assert_coverage()


def test_daemon_dies_between_kill_and_notice():
    model = MemberModel()
    model.a_launch_is_planned("death")
    model.the_owner_says_its_part()
    model.settle()
    model.feed(ev.ProcessExited(model.launch, 1, "sglang::scheduler_TP1", "SIGKILL"))
    model.on_host(ev.KillPart(model.launch, Cause.CRASH), True)
    model.start_daemon()
    model.settle()
    assert model.ended(model.launch)
