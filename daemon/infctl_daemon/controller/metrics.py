"""The controller's metric definitions. Every node daemon exports them."""

from infctl_daemon.runtime.metrics import Catalogue

CONTROLLER_METRICS = Catalogue("infctl_controller_")

LEADER = CONTROLLER_METRICS.gauge("leader", "1 on the daemon that runs the controller.")
PLANS = CONTROLLER_METRICS.seconds("plan_seconds", "Time to read the cluster and plan all pools.")
WRITES = CONTROLLER_METRICS.counter(
    "writes", "Changes that the controller made.", action=("create", "update", "drain", "fence", "remove", "status")
)
ERRORS = CONTROLLER_METRICS.counter("errors", "Internal errors, after which the daemon gave up the lead.")
GROUPS = CONTROLLER_METRICS.gauge(
    "groups",
    "Groups of a templated pool that are desired, ready, updated or unplaced; on the leader only.",
    pool=(),
    role=(),
    state=(),
)
ROLLOUT = CONTROLLER_METRICS.gauge(
    "rollout", "1 for the state of a templated pool's rollout; on the leader only.", pool=(), state=()
)
