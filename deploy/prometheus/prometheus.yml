# Scrapes one cluster. Give each cluster a job of its own, with a name that starts with "raftkv".
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: raftkv
    static_configs:
      - targets: ["node1.example:8080", "node2.example:8080", "node3.example:8080"]
    # With TLS and authentication (docs/monitoring.md says how to create the token):
    # scheme: https
    # tls_config: {ca_file: certs/ca.crt}
    # authorization: {credentials_file: raftkv.token}
