# Scrapes three members that were started with `raftmap serve --http IP:7080`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # alerts.yml and dashboard.json expect this job name, and tell clusters apart by the label `cluster`. With service
  # discovery, keep the members that are not ready among the targets.
  - job_name: raftmap
    static_configs:
      - targets: ["node-1:7080", "node-2:7080", "node-3:7080"]
        labels:
          cluster: main
