# Alerts on infctl's metrics (docs/reference/metrics.md); load recording.yaml, too. `severity: page` marks problems that affect clients.
groups:
  - name: infctl-clients
    rules:
      - alert: InfctlSequenceGap
        expr: increase(infctl_gateway_sequence_gaps_total[10m]) > 0
        labels: {severity: page}
        annotations:
          summary: An engine skipped tokens in a stream
          description: "{{ $labels.instance }} replayed the stream, so the client lost nothing. The engine is faulty: find it with infctl events."
      - alert: InfctlStreamsNotResumed
        expr: infctl:resumed:ratio1h < 0.95
        labels: {severity: page}
        annotations:
          summary: Streams fail to resume after losing their worker
          description: "Only {{ $value | humanizePercentage }} of the streams that lost their worker in the last hour resumed."
      - alert: InfctlLongGaps
        expr: infctl:client_gap_seconds:p95_1h{kind!="planned"} > 10
        labels: {severity: warn}
        annotations:
          summary: Streams pause for a long time after a fault
          description: "The p95 gap after {{ $labels.kind }} faults is {{ $value | humanizeDuration }}."
      - alert: InfctlShedding
        expr: infctl:shed:ratio5m > 0.05
        for: 5m
        labels: {severity: page}
        annotations:
          summary: Requests are being rejected for overload
          description: "{{ $value | humanizePercentage }} of requests are rejected. Add groups or reduce the load."
      - alert: InfctlNoWorkers
        expr: |
          sum by (cluster, instance) (infctl_gateway_endpoints{state=~"ready|suspect"}) == 0
            unless on (cluster, instance) infctl_gateway_sleeping_pools > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: A gateway has no routable group
          description: "{{ $labels.instance }} cannot serve any request. Check infctl get groups."

  # These need the jobs infctl-node and infctl-gateway, as in cluster.yml.
  - name: infctl-hosts
    rules:
      - alert: InfctlClusterDown
        expr: infctl:gateways:up == 0
        for: 2m  # longer than the restart of an only gateway
        labels: {severity: page}
        annotations:
          summary: No gateway of the cluster answers
          description: "The cluster is down, or Prometheus cannot reach it. Check the hosts, then run infctl doctor."
      - alert: InfctlHostDown
        expr: infctl:target:down{job="infctl-node"} unless on (cluster) infctl:gateways:up == 0
        for: 10m  # a GPU server can take several minutes to reboot
        labels: {severity: warn}
        annotations:
          summary: A host does not answer
          description: "The host or the node daemon at {{ $labels.instance }} is down. Find it with infctl get nodes, and start or delete it."
      - alert: InfctlGatewayDown
        expr: infctl:target:down{job="infctl-gateway"} unless on (cluster) infctl:gateways:up == 0
        for: 10m  # as for a host
        labels: {severity: warn}
        annotations:
          summary: A gateway does not answer
          description: "The gateway at {{ $labels.instance }} is down, and others still answer. See journalctl -u infctl-gateway there."
      - alert: InfctlBackupOld
        # a snapshot may take ten minutes; the wait gives a host that was off the time to take one
        expr: time() - infctl_node_last_snapshot_seconds > infctl_node_snapshot_interval_seconds + 900
        for: 15m
        labels: {severity: warn}
        annotations:
          summary: A control host has no recent snapshot of etcd
          description: "The snapshot on {{ $labels.instance }} is overdue or missing. See infctl doctor, and systemctl status infctl-cluster there."

  - name: infctl-workers
    rules:
      - alert: InfctlNoSpareGroup
        # a model that has had only one group for a day has no spare by choice
        expr: |
          min by (cluster, model) (infctl_gateway_model_survives_largest_loss) == 0
            and max by (cluster, model) (max_over_time(infctl_gateway_model_groups[1d])) > 1
        for: 10m
        labels: {severity: warn}
        annotations:
          summary: A model would not survive the loss of its busiest group
          description: "Streams of {{ $labels.model }} would fail or pause for more than 10 s, or its conversations would outgrow the caches. Run infctl plan for details."
      - alert: InfctlGroupDown
        # each retry changes the phase and passes through "claiming", which must not start the wait again
        expr: |
          max without (phase) (max_over_time(infctl_node_group_phase{phase=~"failed|ending|backoff|spawning|loading|canary"}[5m]))
            unless ignoring (phase) infctl_node_group_phase{phase=~"ready|idle"}
        for: 20m
        labels: {severity: warn}
        annotations:
          summary: A group has not become ready
          description: "{{ $labels.group }} (pool {{ $labels.pool }}) is down: infctl explain group/{{ $labels.group }}"
      - alert: InfctlGroupRestarts
        expr: increase(infctl_node_group_restarts_total[1h]) > 3
        labels: {severity: warn}
        annotations:
          summary: A group is restarting repeatedly
          description: "{{ $labels.group }} was started {{ $value | humanize }} times in an hour: infctl explain group/{{ $labels.group }}"
      - alert: InfctlGroupSlow
        expr: max by (cluster, pool, group) (infctl_gateway_group_slowdown_ratio) > 1
        for: 15m
        labels: {severity: warn}
        annotations:
          summary: A group decodes much more slowly than its peers
          description: "{{ $labels.group }} is {{ $value | humanize }} times slower: see docs/operate/runbooks/slow-group.md"
      - alert: InfctlProcessesDoNotDie
        expr: infctl_node_stuck_groups > 0
        for: 1m
        labels: {severity: warn}
        annotations:
          summary: Engine processes survive SIGKILL
          description: "They still hold resources on {{ $labels.instance }}. This often needs a GPU reset or a reboot."
      - alert: InfctlWrongAnswers
        expr: increase(infctl_node_failed_canaries_total{reason="wrong"}[1h]) > 0
        labels: {severity: page}
        annotations:
          summary: An engine gave a wrong canary answer
          description: "A group on {{ $labels.instance }} disagrees with its pool's expected answer. It gets no requests."
      - alert: InfctlPoison
        expr: increase(infctl_gateway_poisonous_requests_total[1h]) > 0
        labels: {severity: warn}
        annotations:
          summary: A request crashes engines
          description: "{{ $labels.instance }} failed a request that had crashed several engines in a row."
      - alert: InfctlOrphans
        expr: increase(infctl_gateway_orphan_alarms_total[1h]) > 0
        labels: {severity: warn}
        annotations:
          summary: An engine is running orphaned requests
          description: "{{ $labels.instance }} found engine requests that no gateway owns."
      - alert: InfctlNoDrill
        expr: time() - max by (cluster) (infctl_node_last_drill_seconds > 0) > 90 * 86400
        labels: {severity: warn}
        annotations:
          summary: No drill has run for three months
          description: "The last drill was {{ $value | humanizeDuration }} ago: infctl drill ls"

  - name: infctl-pools
    rules:
      - alert: InfctlRolloutStuck
        expr: |
          max by (cluster, pool) (infctl_controller_rollout{state=~"progressing|reverting"})
            unless on (cluster, pool) changes(infctl_controller_groups{state="updated"}[5m]) > 0
        for: 30m
        labels: {severity: warn}
        annotations:
          summary: A rollout makes no progress
          description: "No group was updated for 30 minutes: infctl rollout status pool/{{ $labels.pool }}"
      - alert: InfctlRolloutFailed
        expr: max by (cluster, pool, state) (infctl_controller_rollout{state=~"failed|reverted"})
        labels: {severity: warn}
        annotations:
          summary: A rollout failed or was reverted
          description: "Its state is {{ $labels.state }}: infctl rollout history pool/{{ $labels.pool }}"
      - alert: InfctlGroupsUnplaced
        expr: max by (cluster, pool, role) (infctl_controller_groups{state="unplaced"}) > 0
        for: 10m
        labels: {severity: warn}
        annotations:
          summary: Groups of a pool fit on no node
          description: "{{ $value }} {{ $labels.role }} groups cannot be placed: infctl describe pool/{{ $labels.pool }}"

  - name: infctl-store
    rules:
      - alert: InfctlStoreAway
        expr: infctl_gateway_store_away == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: A gateway cannot reach etcd
          description: "{{ $labels.instance }} is serving from its cached routing table. It gets no updates, and streams cannot fail over to another gateway."
      - alert: InfctlJournalLags
        expr: infctl_gateway_journal_waiting_writes > 5000 or increase(infctl_gateway_journal_dropped_writes_total[10m]) > 0
        for: 2m
        labels: {severity: warn}
        annotations:
          summary: The stream journal is lagging
          description: "If {{ $labels.instance }} failed now, other gateways could not resume all of its streams."
      - alert: InfctlLeasesLost
        expr: increase(infctl_gateway_lost_leases_total[1h]) > 0 or increase(infctl_node_lost_leases_total[1h]) > 0
        labels: {severity: warn}
        annotations:
          summary: A lease expired
          description: "{{ $labels.instance }} could not renew its lease in time: etcd or the network is slow, or the process was paused."
      - alert: InfctlCertificateExpires
        expr: infctl_process_certificate_expiry_seconds - time() < 21 * 86400
        labels: {severity: warn}
        annotations:
          summary: A certificate expires within three weeks
          description: "{{ $labels.file }} on {{ $labels.instance }} has not been renewed. See infctl doctor."
