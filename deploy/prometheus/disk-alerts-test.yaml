# promtool test rules disk-alerts-test.yaml: the disk alerts fire before the disk is full, and not for a steady one.
rule_files: [alerts.yaml]
tests:
  - interval: 1m
    input_series:
      - { series: 'pontoon_state_disk_free_bytes{instance="filling"}', values: "600-3x180" }
      - { series: 'pontoon_state_disk_free_bytes{instance="steady"}', values: "300x180" }
      - { series: 'pontoon_state_disk_capacity_bytes{instance="filling"}', values: "1000x180" }
      - { series: 'pontoon_state_disk_capacity_bytes{instance="steady"}', values: "1000x180" }
      - { series: 'pontoon_state_disk_reserve_bytes{instance="filling"}', values: "10x180" }
      - { series: 'pontoon_state_disk_reserve_bytes{instance="steady"}', values: "10x180" }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertname=~"PontoonDisk.*", alertstate="firing"})
        eval_time: 60m
        exp_samples:
          - { labels: '{alertname="PontoonDiskFullSoon", instance="filling"}', value: 1 }
      - expr: count by (alertname, instance) (ALERTS{alertname=~"PontoonDisk.*", alertstate="firing"})
        eval_time: 160m
        exp_samples:
          - { labels: '{alertname="PontoonDiskFullSoon", instance="filling"}', value: 1 }
          - { labels: '{alertname="PontoonDiskFilling", instance="filling"}', value: 1 }
