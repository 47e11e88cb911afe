"""Many connections are read together: each in its order, nobody's trouble is another's, and what ends tells how."""

import asyncio
import socket
from contextlib import asynccontextmanager

import pytest

from infctl_daemon.gateway.rounds import CACHED, FEW, MOST, SHARE, Rounds
from tests.support.witness import until


class Ear(asyncio.Protocol):
    """One end of a connection; what comes is told by `rounds` from the second piece on, as with engines."""

    def __init__(self, rounds, told):
        self.rounds, self.told, self.number, self.lost = rounds, told, None, asyncio.Event()

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        if self.number is None:
            self.number = self.rounds.take(self.transport, self)
        self.told(self, data)

    def one_frame(self, data):
        if data == b"odd":
            raise RuntimeError("of this one")
        return None

    def calm(self, lanes): ...

    def give_up(self):
        self.transport.abort()

    def connection_lost(self, error):
        self.rounds.leave(self.number)
        self.lost.set()


@asynccontextmanager
async def connections(count, told, rounds):
    loop, ears = asyncio.get_running_loop(), []
    theirs = []
    for _ in range(count):
        ours, other = socket.socketpair()
        _, ear = await loop.create_connection(lambda: Ear(rounds, told), sock=ours)
        other.sendall(b"first")
        ears.append(ear)
        theirs.append(other)
    await until(lambda: all(ear.number is not None for ear in ears), 20, "all are read together")
    try:
        yield ears, theirs
    finally:
        for one in theirs:
            one.close()
        async with asyncio.timeout(20):
            for ear in ears:
                await ear.lost.wait()


class Client:
    """Takes what a client is sent."""

    def __init__(self, wrote, closing=False):
        self.write, self.is_closing = wrote, lambda: closing


async def test_all_is_heard_before_any_client_is_told():
    happened = []
    rounds = Rounds()

    def told(ear, data):
        if data != b"first":
            happened.append("heard")
            rounds.write(Client(lambda data: happened.append("told")), [data], len(data))

    async with connections(3, told, rounds) as (_, theirs):
        for one in theirs:
            one.sendall(b"more")
        await until(lambda: len(happened) == 6, 20, "all were heard and told")
    assert happened == ["heard"] * 3 + ["told"] * 3


@pytest.mark.parametrize("bad", [b"bad", b"odd"])
async def test_what_fails_for_one_connection_ends_that_one_only(capsys, bad):
    said = []

    def told(ear, data):
        if data == bad:
            raise RuntimeError("of this one")
        said.append(data)

    async with connections(2, told, Rounds()) as (ears, theirs):
        theirs[0].sendall(bad)
        theirs[1].sendall(b"good")
        async with asyncio.timeout(20):
            await ears[0].lost.wait()
        await until(lambda: b"good" in said, 20, "the other one is heard")
        assert not ears[1].lost.is_set()
    assert "of this one" in capsys.readouterr().out


async def test_what_cannot_be_said_to_one_client_is_said_to_the_others():
    happened = []

    class Mouth:
        def __init__(self, name):
            self.name = name

        def say(self):
            if self.name == b"dumb":
                raise RuntimeError("of this one")
            happened.append(self.name)

        def broke(self, error):
            happened.append(f"{self.name} {error}")

    rounds = Rounds()
    async with connections(3, lambda ear, data: data == b"first" or rounds.soon(Mouth(data)), rounds) as (_, theirs):
        for one, word in zip(theirs, (b"a", b"dumb", b"b"), strict=True):
            one.sendall(word)
        await until(lambda: len(happened) == 3, 20, "all were told")
    assert sorted(happened, key=str) == sorted([b"a", b"b", "b'dumb' of this one"], key=str)


async def test_more_than_a_round_takes_are_all_heard():
    said = []
    async with connections(MOST + 5, lambda ear, data: said.append(data), Rounds()) as (_, theirs):
        for one in theirs:
            one.sendall(b"more")
        await until(lambda: said.count(b"more") == MOST + 5, 20, "all were heard")


async def test_outside_of_a_round_a_client_is_told_at_once_and_one_that_has_gone_nothing():
    wrote = []
    Rounds().write(Client(wrote.append), [b"now"], 3)
    Rounds().write(Client(wrote.append, closing=True), [b"never"], 5)
    assert wrote == [b"now"]


async def test_rounds_are_small_for_who_waits_unless_there_is_more_to_read_than_time():
    heard: list[int] = []  # pieces in each round
    rounds = Rounds()

    def told(ear, data):
        if data != b"first":
            heard[-1] += 1
            rounds.write(Client(lambda data: heard.append(0) if heard[-1] else None), [data], len(data))

    async def largest(theirs):
        heard[:] = [0]
        rounds.hurry()
        for one in theirs:
            one.sendall(b"more")
        await until(lambda: sum(heard) == len(theirs), 20, "all were heard")
        return max(heard)

    async with connections(2 * MOST + 1, told, rounds) as (_, theirs):
        rounds._all_read = float("inf")
        assert await largest(theirs) == FEW
        rounds._all_read = -float("inf")
        assert await largest(theirs) == MOST


async def test_rounds_grow_with_the_number_of_streams_unless_somebody_waits():
    said = []
    rounds = Rounds()
    async with connections(SHARE * (MOST + 1), lambda ear, data: said.append(data), rounds) as (_, theirs):
        for one in theirs:
            one.sendall(b"more")
        rounds._all_read = -float("inf")
        for rounds._hurry_until, heard in ((0.0, MOST + 1), (float("inf"), MOST)):
            said.clear()
            rounds._round()
            assert len(said) == heard


async def test_newcomers_without_end_do_not_keep_frames_waiting():
    said = []
    rounds = Rounds()
    async with connections(1, lambda ear, data: said.append(data), rounds) as (_, theirs):
        theirs[0].sendall(b"more")
        for heard in ([], [b"more"]):
            rounds.give_way()
            rounds._round()
            assert said[1:] == heard


async def test_long_frames_are_handled_a_few_at_a_time_and_each_once():
    happened = []
    rounds = Rounds()

    def told(ear, data):
        if data != b"first":
            happened.append(len(data))
            rounds.write(Client(lambda data: happened.append("told")), [b"x"], 1)

    size = CACHED // 4 + 1
    async with connections(6, told, rounds) as (_, theirs):
        for one in theirs:
            one.sendall(bytes(size))
        await until(lambda: len(happened) >= 12, 20, "all were heard and told")
    assert happened == [size] * 4 + ["told"] * 4 + [size] * 2 + ["told"] * 2
