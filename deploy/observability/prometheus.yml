# Collects the metrics of every store (docs/reference/metrics.md). Replace the targets with the stores' HTTP addresses.
global:
  scrape_interval: 10s
rule_files:
  - alerts.yml
scrape_configs:
  - job_name: rangekv
    metrics_path: /metrics
    params:
      format: [prometheus]
    # Delete these three keys if the cluster has no TLS. The files are copies from its directory of certificates.
    scheme: https
    tls_config: {ca_file: rangekv/ca.crt}
    authorization: {credentials_file: rangekv/token.reader.monitor}
    static_configs:
      - targets: ["10.0.0.11:8080", "10.0.0.12:8080", "10.0.0.13:8080"]
