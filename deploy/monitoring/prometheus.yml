# Scrapes the three nodes of the Compose file. For another cluster, change the targets; see docs/deploy/monitoring.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

alerting:
  alertmanagers:
    - static_configs:
        - targets: [alertmanager:9093]

scrape_configs:
  # Use one job for each cluster, with a name that starts with `nodenomad`.
  - job_name: nodenomad
    static_configs:
      - targets: [n1:7300, n2:7300, n3:7300]
    metric_relabel_configs:
      # These buckets are about half of a replica's series, and no alert or panel uses them. Their sums and counts remain.
      - action: drop
        source_labels: [__name__]
        regex: nodenomad_shard_(read|write)_seconds_bucket
