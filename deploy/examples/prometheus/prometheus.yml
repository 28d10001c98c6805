# Scrapes the agents that have `metrics_listen` set, and loads the alert rules.
global: {scrape_interval: 15s}
rule_files: [alerts.yml]
scrape_configs:
  - job_name: overlayd
    static_configs:
      - targets: ["192.0.2.1:9947", "192.0.2.2:9947", "192.0.2.3:9947"]
