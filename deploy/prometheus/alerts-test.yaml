# Tests of the alerts on made-up series. `.ci/run alerts` runs them with promtool.
rule_files: [alerts.yaml]
tests:
  - name: the disk alerts fire before the disk is full, and not for a steady one
    interval: 1m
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
  - name: every broken cluster has a critical alert, and a sound one has none
    interval: 1m
    input_series:
      - { series: 'up{job="pontoon/sound", instance="a"}', values: "1x60" }
      - { series: 'up{job="pontoon/two-crash", instance="a"}', values: "1x60" }
      - { series: 'up{job="pontoon/two-crash", instance="b"}', values: "0x60" }
      - { series: 'up{job="pontoon/two-crash", instance="c"}', values: "0x60" }
      - { series: 'up{job="pontoon/all-crash", instance="a"}', values: "0x60" }
      - { series: 'up{job="pontoon/two-pending", instance="a"}', values: "1x60" }
      - { series: 'pontoon_keyspaces_unavailable{job="pontoon/two-pending", instance="a"}', values: "1x60" }
      - { series: 'up{job="pontoon/all-pending", instance="a"}', values: "1x10 stale" }
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{severity="critical", alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="PontoonNoQuorum", job="pontoon/two-crash"}', value: 1 }
          - { labels: '{alertname="PontoonNoQuorum", job="pontoon/all-crash"}', value: 1 }
          - { labels: '{alertname="PontoonKeyspacesUnavailable", job="pontoon/two-pending"}', value: 1 }
          - { labels: '{alertname="PontoonNoStores", job="pontoon/all-pending"}', value: 1 }
  - name: an installation whose pods have never started has a critical alert
    interval: 1m
    input_series:
      - { series: 'up{job="other", instance="a"}', values: "1x60" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{severity="critical", alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="PontoonNoStores"}', value: 1 }
