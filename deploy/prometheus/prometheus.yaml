# Scrapes three stores (the ports are those of `pontoon dev`) and loads the alerts beside this file.
global:
  scrape_interval: 10s
rule_files:
  - alerts.yaml
scrape_configs:
  - job_name: pontoon
    static_configs:
      - targets: ["127.0.0.1:2381", "127.0.0.1:22381", "127.0.0.1:32381"]
  - job_name: tenants-of-pontoon
    scrape_interval: 1m
    params: { of: [tenants] }
    static_configs:
      - targets: ["127.0.0.1:2381", "127.0.0.1:22381", "127.0.0.1:32381"]
