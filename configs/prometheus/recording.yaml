# Recording rules for infctl's metrics (docs/reference/metrics.md). The alerts and the dashboard use them.
groups:
  - name: infctl-requests
    interval: 15s
    rules:
      - record: infctl:requests:rate1m
        expr: sum by (cluster) (rate(infctl_gateway_admitted_requests_total[1m]))
      # share of requests rejected for overload
      - record: infctl:shed:ratio5m
        expr: |
          sum by (cluster) (rate(infctl_gateway_shed_requests_total[5m]))
            / (sum by (cluster) (rate(infctl_gateway_shed_requests_total[5m]))
               + sum by (cluster) (rate(infctl_gateway_admitted_requests_total[5m])) > 0)
      # engine requests per client request; anything above 1 is retries and replays
      - record: infctl:amplification:ratio5m
        expr: |
          sum by (cluster) (rate(infctl_gateway_attempts_total[5m]))
            / (sum by (cluster) (rate(infctl_gateway_admitted_requests_total[5m])) > 0)
      - record: infctl:queue:saturation
        expr: infctl_gateway_queued_requests / infctl_gateway_queued_requests_limit
      - record: infctl:first_token_seconds:p95_5m
        expr: histogram_quantile(0.95, sum by (cluster, le) (rate(infctl_gateway_first_token_seconds_bucket[5m])))

  - name: infctl-recovery
    interval: 15s
    rules:
      # share of running streams that would survive the loss of their worker
      - record: infctl:recoverable_streams:ratio
        expr: |
          sum by (cluster) (infctl_gateway_streams{contract=~"exact|continuable"})
            / (sum by (cluster) (infctl_gateway_streams) > 0)
      # share of streams that resumed after losing their worker
      - record: infctl:resumed:ratio1h
        expr: |
          sum by (cluster) (increase(infctl_gateway_migrations_total{outcome="resumed"}[1h]))
            / (sum by (cluster) (increase(infctl_gateway_migrations_total{outcome=~"resumed|failed"}[1h])) > 0)
      - record: infctl:client_gap_seconds:p95_1h
        expr: histogram_quantile(0.95, sum by (cluster, kind, le) (increase(infctl_gateway_client_gap_seconds_bucket[1h])))

  - name: infctl-targets
    interval: 15s
    rules:
      - record: infctl:gateways:up
        expr: sum by (cluster) (up{job="infctl-gateway"})
      # Targets that should answer and do not. Prometheus keeps the last list of a control host that has died, so a
      # deleted host can stay a target: where control hosts answer, only what they list counts.
      - record: infctl:target:down
        expr: |
          up{job=~"infctl-node|infctl-gateway"} == bool 0 > 0
            unless (
              up and on (cluster) infctl_node_cluster_targets
                unless on (cluster, instance)
                  label_replace(max by (cluster, target) (infctl_node_cluster_targets), "instance", "$1", "target", "(.+)")
            )
