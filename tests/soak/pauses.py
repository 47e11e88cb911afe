"""How long a request may pause, and a pool be down, beyond the faults that held it up. No I/O."""

from tests.soak.schedule import DAEMON_FAULTS, ETCD_OUTAGES, GATEWAY_FAULTS, STALLS, Kind
from tests.soak.timeline import Action, Exchange, Span, Timeline

MAX_PAUSE_SECONDS = 10.0  # three times the stall time plus the longest prefill, for a busy machine


def find_outages(exchange: Exchange, pause: Span, timeline: Timeline) -> list[Span]:
    """Return the times in which this request lacked its gateway, its pool or a store that it needs."""
    gateways = exchange.gateways + (exchange.earlier.gateways if exchange.earlier else [])
    gateway_faults = timeline.find(GATEWAY_FAULTS, exchange, gateways)
    obstacles: list[Span] = [*gateway_faults, *timeline.outages[exchange.pool]]
    is_reconnecting = any(absence.overlaps(pause) for absence in exchange.absences)
    if exchange.journal == "sync" or exchange.action is not Action.GENERATE or is_reconnecting:
        obstacles += timeline.find(timeline.store_outages, pause)
    if exchange.action in (Action.CANCEL, Action.TOOL_LEDGER) or (is_reconnecting and gateway_faults):
        obstacles += timeline.find(ETCD_OUTAGES, pause)
    return obstacles


def find_shortages(exchange: Exchange, timeline: Timeline) -> list[Span]:
    """Return the times in which a likely cause of a crash had no group but the last ready one."""
    return timeline.shortages[exchange.pool] if exchange.was_suspected or exchange.action is Action.POISON else []


def find_obstacles(exchange: Exchange, pause: Span, timeline: Timeline) -> list[Span]:
    """Return the times in which a fault kept this request from its next event."""
    obstacles = find_outages(exchange, pause, timeline)
    # A request with at most one token may have caused the stall, so it stays, like one that cannot move.
    if not exchange.can_continue or pause.start <= exchange.first_token_at:
        obstacles += [fault for fault in timeline.find(STALLS, pause) if fault.has_hit(exchange.pool)]
    obstacles += find_shortages(exchange, timeline)
    obstacles += timeline.find([Kind.OVERLOAD], pause, [exchange.pool])
    return [obstacle.extend() for obstacle in obstacles]


def measure_pause(exchange: Exchange, timeline: Timeline) -> float:
    """Return the request's longest pause, without the time that faults explain."""
    seconds = (pause.measure_uncovered(find_obstacles(exchange, pause, timeline)) for pause in exchange.pauses)
    return max(seconds, default=0.0) - exchange.generation_seconds


def measure_outage(pool: str, outage: Span, timeline: Timeline) -> float:
    """Return how long the pool stayed down after the last fault that hit it, or that held up launches."""
    holds_up_launches = (*ETCD_OUTAGES, *DAEMON_FAULTS)
    faults = timeline.find(tuple(Kind), outage)
    last_hit = max((fault.end for fault in faults if fault.has_hit(pool)), default=outage.start)
    delays = [fault.extend() for fault in faults if fault.kind in holds_up_launches]
    return Span(last_hit, outage.end).measure_uncovered(delays)
