# prometheus.yml for a cluster from `infctl cluster init`; see docs/operate/monitoring.md.
# Put the addresses of the control hosts in place of the three placeholders. With fewer hosts, repeat an address.
# Paths are relative to this file. Its name does not end in .yaml, because configurations load *.yaml here as rules.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [infctl/*.yaml]

scrape_configs:
  # Each target brings its own job label: infctl-node or infctl-gateway.
  - job_name: infctl
    scheme: https
    tls_config: &tls {ca_file: infctl/ca.pem}
    authorization: &token {type: Bearer, credentials_file: infctl/viewer.token}  # discovery in Prometheus 2.42 needs the type
    # Each control host lists all hosts, so one is enough. Prometheus merges equal targets.
    http_sd_configs:
      - {url: "https://CONTROL_1:8070/v1/targets", tls_config: *tls, authorization: *token}
      - {url: "https://CONTROL_2:8070/v1/targets", tls_config: *tls, authorization: *token}
      - {url: "https://CONTROL_3:8070/v1/targets", tls_config: *tls, authorization: *token}
    # Prometheus forgets discovered targets when it restarts. These keep the alerts working while no host lists any.
    static_configs:
      - targets: ["CONTROL_1:8070", "CONTROL_2:8070", "CONTROL_3:8070"]
        labels: {job: infctl-node}
      - targets: ["CONTROL_1:8081", "CONTROL_2:8081", "CONTROL_3:8081"]
        labels: {job: infctl-gateway}
    # For several clusters, copy this job under another job_name, and name each cluster here.
    relabel_configs:
      - {target_label: cluster, replacement: default}
