"""What the simulated engines cost, and what they are really doing, whatever infctl believes."""

from infctl.store.codec import decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.engine.argv import MARK
from tests.simulation.system import etcd, kernel, network
from tests.simulation.system.kernel import Process

LOAD_SECONDS = 120.0  # a model of middling size; it outlasts every default wait, as nine minutes would
# A model with 37 kB of KV a token on one host. It prefills 120,000 tokens in 2.4 s.
COSTS = (
    *("--sim-prefill-rate", "150000", "--sim-prefill-depth-factor", "5"),
    *("--sim-kv-bytes-per-token", "37000", "--sim-store-read-rate", "40e9"),
    *("--sim-decode-seconds", "0.05", "--sim-steps-per-turn", "8"),  # several tokens a frame, which saves CPU
)


def read_launch(process: Process) -> str:
    return process.env.get(MARK.encode(), b"").decode()


def on_host(host: str) -> network.Side:
    return lambda process: process.host == host


def is_gateway(process: Process) -> bool:
    return process.host.startswith(("gateway", "gw"))


class Engines:
    """After each `sample`, `serving` has the launches that a gateway could use, and `with_room` those that could start
    on a request at once: they are ready, have a free slot and half of their KV, and prefill at most half the time.
    """

    def __init__(self) -> None:
        self.serving: list[str] = []
        self.with_room: list[str] = []
        self._endpoints: dict[bytes, EndpointRecord] = {}
        self._prefill_us: dict[str, int] = {}
        self._sampled_at = 0.0

    def sample(self) -> None:
        (store,) = etcd.databases.values()
        values = [kv.value for kv in store.under(Keys().endpoints)]
        self._endpoints = {value: self._endpoints.get(value) or decode(EndpointRecord, value) for value in values}
        gateways = [process for process in kernel.processes.values() if process.is_alive and is_gateway(process)]
        launches: dict[str, list[Process]] = {}
        for process in kernel.processes.values():
            launches.setdefault(read_launch(process), []).append(process)
        self.serving = []
        self.with_room = []
        for endpoint in self._endpoints.values():
            processes = launches[endpoint.launch]
            is_running = all(process.state == "S" for process in processes)
            is_reachable = any(not network.is_cut(gateway, processes[0]) for gateway in gateways)
            if is_running and is_reachable and endpoint.state in ("ready", "suspect"):
                self.serving.append(endpoint.launch)
                if self._has_room(endpoint.launch, processes) and endpoint.state == "ready":
                    self.with_room.append(endpoint.launch)
        self._sampled_at = kernel.now

    def _has_room(self, launch: str, processes: list[Process]) -> bool:
        (scheduler,) = (process.globals["scheduler"] for process in processes if "scheduler" in process.globals)
        options = scheduler._options
        (loads,) = scheduler._load_snapshot.read()
        busy_us = loads.prefill_busy_us - self._prefill_us.get(launch, 0)
        self._prefill_us[launch] = loads.prefill_busy_us
        is_prefilling = loads.pending_tokens > 0 or busy_us / 1e6 > (kernel.now - self._sampled_at) / 2
        slots = options.crash_above_running or options.running_per_rank
        return not is_prefilling and loads.running < slots and loads.used_tokens <= options.max_total_tokens / 2
