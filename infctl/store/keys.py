"""The etcd key layout (docs/reference/etcd-keys.md). All keys are built here."""

from dataclasses import dataclass

from infctl.domain.model import Role
from infctl.domain.tools.key import ToolKey

ALL_CLUSTERS = "/infctl/"


@dataclass(frozen=True, slots=True)
class Keys:
    """The keys of one cluster. Names are validated on entry (`check_name`), so none contains '/'."""

    cluster: str = "default"

    @property
    def root(self) -> str:
        return f"{ALL_CLUSTERS}v1/{self.cluster}/"

    # nodes
    @property
    def nodes(self) -> str:
        return f"{self.root}nodes/"

    def node(self, node: str) -> str:
        return f"{self.nodes}{node}/"

    def node_notification(self, node: str) -> str:
        return f"{self.nodes}{node}/notification"

    def node_spec(self, node: str) -> str:
        return f"{self.nodes}{node}/spec"

    def node_status(self, node: str) -> str:
        return f"{self.nodes}{node}/status"

    def node_lease(self, node: str) -> str:
        return f"{self.nodes}{node}/lease"

    def node_history(self, node: str) -> str:
        """Return the key whose version counts the changes of the node's groups. It is never deleted."""
        return f"{self.nodes}{node}/history"

    # the controller: below `nodes/`, which daemons and operators may write; no node's name starts with '@'
    @property
    def controller_leader(self) -> str:
        return f"{self.nodes}@controller/leader"

    @property
    def controller_pause(self) -> str:
        return f"{self.nodes}@controller/pause"

    @property
    def wanted_models(self) -> str:
        return f"{self.nodes}@controller/models"

    def model_task(self, node: str, task: str) -> str:
        return f"{self.nodes}{node}/model-tasks/{task}"

    # pools
    @property
    def pools(self) -> str:
        return f"{self.root}pools/"

    def pool_spec(self, pool: str) -> str:
        return f"{self.pools}{pool}/spec"

    def pool_status(self, pool: str) -> str:
        return f"{self.pools}{pool}/status"

    def pool_launch_time(self, pool: str) -> str:
        return f"{self.pools}{pool}/launch-time"

    def pool_rollout(self, pool: str) -> str:
        return f"{self.pools}{pool}/rollout"

    def pool_answer(self, pool: str, role: Role = Role.UNIFIED) -> str:
        """Return the key of the expected canary answer, which is written by compare-and-swap."""
        return f"{self.pools}{pool}/answer{'' if role is Role.UNIFIED else f'-{role}'}"

    def pool_features(self, pool: str) -> str:
        return f"{self.pools}{pool}/features/"

    def pool_images(self, pool: str) -> str:
        return f"{self.pools}{pool}/images/"

    def pool_image(self, pool: str, template_hash: str, image: str) -> str:
        return f"{self.pool_images(pool)}{template_hash}@{image.replace('/', '%2F')}"

    def pool_commit(self, pool: str, model: str) -> str:
        """`model` is a Hugging Face id with its ref."""
        return f"{self.pools}{pool}/commits/{model.replace('/', '%2F')}"

    # groups
    @property
    def groups(self) -> str:
        return f"{self.root}groups/"

    def group(self, group: str) -> str:
        return f"{self.groups}{group}/"

    def group_spec(self, group: str) -> str:
        return f"{self.groups}{group}/spec"

    def group_status(self, group: str) -> str:
        return f"{self.groups}{group}/status"

    def group_generation(self, group: str) -> str:
        return f"{self.groups}{group}/generation"

    def group_hold(self, group: str) -> str:
        """Return the key that blocks launches while the group is drained."""
        return f"{self.groups}{group}/hold"

    def group_launch(self, group: str, launch: str) -> str:
        return f"{self.groups}{group}/launches/{launch}"

    def launch_plan(self, group: str, launch: str) -> str:
        """Return the key of a multi-host launch's plan, which is deleted with the launch record."""
        return f"{self.group_launch(group, launch)}/plan"

    def group_rank(self, group: str, launch: str, host: str) -> str:
        return f"{self.groups}{group}/ranks/{launch}/{host}"

    # what gateways watch
    @property
    def endpoints(self) -> str:
        return f"{self.root}endpoints/"

    def endpoint(self, group: str) -> str:
        return f"{self.endpoints}{group}"

    @property
    def secrets(self) -> str:
        return f"{self.root}secrets/"

    def secret(self, group: str) -> str:
        return f"{self.secrets}{group}"

    @property
    def faults(self) -> str:
        return f"{self.root}faults/"

    def group_faults(self, group: str) -> str:
        return f"{self.faults}{group}/"

    def fault(self, group: str, launch: str) -> str:
        return f"{self.faults}{group}/{launch}"

    @property
    def suspicions(self) -> str:
        return f"{self.root}suspicions/"

    def group_suspicions(self, group: str) -> str:
        return f"{self.suspicions}{group}/"

    def suspicion(self, group: str, launch: str, gateway: str) -> str:
        return f"{self.suspicions}{group}/{launch}/{gateway}"

    # gateways and streams
    @property
    def gateways(self) -> str:
        return f"{self.root}gateways/"

    def gateway(self, gateway: str) -> str:
        return f"{self.gateways}{gateway}"

    @property
    def peer_key(self) -> str:
        """The shared secret of the gateways; durable, created by the first one."""
        return f"{self.root}peer-key"

    @property
    def streams(self) -> str:
        return f"{self.root}streams/"

    def stream(self, stream: str) -> str:
        return f"{self.streams}{stream}"

    @property
    def prompts(self) -> str:
        return f"{self.root}prompts/"

    def prompt(self, stream: str) -> str:
        return f"{self.prompts}{stream}"

    @property
    def tokens(self) -> str:
        return f"{self.root}tokens/"

    def request_tokens(self, request: str) -> str:
        """Return the prefix of the segments of all choices of a request."""
        return f"{self.tokens}{request}"

    def segment(self, stream: str, term: int, number: int) -> str:
        """Return a segment's key; `number` is its first token's position, so keys sort in write order."""
        return f"{self.tokens}{stream}/{term:04x}/{number:08x}"

    @property
    def idems(self) -> str:
        return f"{self.root}idem/"

    def idem(self, principal: str, digest: str) -> str:
        """Return the key for the hex `digest` of a client's idempotency key."""
        return f"{self.idems}{principal}/{digest}"

    def response(self, request: str) -> str:
        return f"{self.root}responses/{request}"

    def response_deleted(self, request: str) -> str:
        """Return the key that marks a response as deleted."""
        return f"{self.response(request)}/deleted"

    @property
    def request_data(self) -> tuple[str, ...]:
        """The prefixes that are in the request store."""
        return (self.streams, self.prompts, self.tokens, self.idems, self.response(""))

    @property
    def request_store(self) -> str:
        """The URL of the gateways' Valkey. It is below `format`, which the roles of every release cover."""
        return f"{self.format}/request-store"

    @property
    def lost_history(self) -> str:
        """Below `format`, which daemons and gateways may write."""
        return f"{self.format}/lost-history"

    # below `responses/`, which only gateways may read; no request's id starts with '@'
    def response_index(self, principal: str) -> str:
        return f"{self.root}responses/@index.{principal}/"

    def blocks(self, principal: str, first_digest: str) -> str:
        """Return the prefix of the principal's content that starts with the same block."""
        return f"{self.root}responses/@blocks.{principal}.{first_digest}/"

    @property
    def valkey_usage(self) -> str:
        return f"{self.root}responses/@usage/"

    @property
    def etcd_usage(self) -> str:
        """What each principal has stored in etcd; beside the ledger, which never moves to Valkey."""
        return f"{self.root}tools/usage/"

    # the tool ledger
    @property
    def tool_calls(self) -> str:
        return f"{self.root}tools/calls/"

    def tool_calls_of(self, request: str, principal: str = "") -> str:
        """Return the prefix of a request's calls that `principal`, or anyone, has claimed."""
        return f"{self.tool_calls}{request}/{principal and f'{principal}/'}"

    def tool_call(self, key: ToolKey, principal: str) -> str:
        """Return the prefix of a call's record and of its executor's lease."""
        return f"{self.tool_calls_of(key.request, principal)}{key}/"

    @property
    def all_tool_data(self) -> str:
        return f"{self.root}tool-data/"

    def tool_data(self, key: ToolKey, principal: str) -> str:
        return f"{self.all_tool_data}{key}/{principal}"

    @property
    def tool_history(self) -> str:
        """Its version counts the ledger's writes. It is never deleted."""
        return f"{self.root}tools/history"

    def tool_run(self, request: str, principal: str) -> str:
        """Return the key that all runs of one idempotency key share, because their ids end alike."""
        return f"{self.root}tools/runs/{principal}/{request[-13:]}"

    def tool_restart(self, request: str, principal: str) -> str:
        """Return the key that blocks claims of a request's calls, because another request has replaced it."""
        return f"{self.root}tools/restarted/{request}/{principal}"

    def tool_counts(self, principal: str) -> str:
        return f"{self.root}tools/counts/{principal}/"

    # verdicts on crashes: below `tools/`, which the existing roles let gateways and operators write
    @property
    def verdicts(self) -> str:
        return f"{self.root}tools/crashes/"

    @property
    def poison_requests(self) -> str:
        return f"{self.verdicts}requests/"

    @property
    def load_limits(self) -> str:
        return f"{self.verdicts}limits/"

    # intents and events
    @property
    def intents(self) -> str:
        return f"{self.root}intents/"

    def intent(self, intent: str) -> str:
        return f"{self.intents}{intent}"

    def intent_statuses(self, intent: str) -> str:
        return f"{self.intents}{intent}/status/"

    def intent_status(self, intent: str, executor: str) -> str:
        """Return a status key; `executor` is a node name, or `@infctl` if the CLI applied the intent itself."""
        return f"{self.intent_statuses(intent)}{executor}"

    @property
    def disruptions(self) -> str:
        return f"{self.root}disruptions/"

    def disruption(self, pool: str) -> str:
        return f"{self.disruptions}{pool}"

    @property
    def events(self) -> str:
        return f"{self.root}events/"

    def event(self, event: str) -> str:
        return f"{self.events}{event}"

    @property
    def policy(self) -> str:
        return f"{self.root}policy"

    @property
    def format(self) -> str:
        """The version of this layout; written once by compare-and-swap."""
        return f"{self.root}format"

    @property
    def dedicated(self) -> str:
        """Present if `infctl auth init` found no other program's keys in etcd."""
        return f"{self.root}dedicated"

    # what `infctl cluster` keeps
    @property
    def identities(self) -> str:
        return f"{self.root}identities/"

    @property
    def access(self) -> str:
        """Only admins may read it."""
        return f"{self.root}access/"

    @property
    def ca_digest(self) -> str:
        return f"{self.access}ca"

    @property
    def join_tokens(self) -> str:
        return f"{self.access}tokens/"

    @property
    def api_keys(self) -> str:
        return f"{self.access}keys/"

    @property
    def settings(self) -> str:
        return f"{self.access}settings"

    @property
    def settings_change(self) -> str:
        return f"{self.access}settings-change"

    @property
    def etcd_upgrade(self) -> str:
        return f"{self.access}etcd-upgrade"

    @property
    def revocations(self) -> str:
        """Only admins may read it. It is not below `access`, which a restore replaces."""
        return f"{self.root}revoked/"

    def parts(self, key: str) -> tuple[str, ...]:
        """Split a key below the root; return () for a key of another cluster."""
        return tuple(key[len(self.root) :].split("/")) if key.startswith(self.root) else ()
