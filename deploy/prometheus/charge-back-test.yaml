# Tests of the queries in docs/src/costs.md on made-up series. `.ci/run alerts` runs them with promtool.
evaluation_interval: 1h
tests:
  - name: a month with a restart, a move and a reused name
    interval: 1h
    input_series:
      # One core on n1, which restarts after 15 days. Half a core on n2 and then on n3.
      - { series: 'pontoon_tenant_cpu_seconds_total{tenant="a", id="1", instance="n1"}', values: "0+3600x360 3600+3600x359" }
      - { series: 'pontoon_tenant_cpu_seconds_total{tenant="a", id="1", instance="n2"}', values: "0+1800x360 648000x359" }
      - { series: 'pontoon_tenant_cpu_seconds_total{tenant="a", id="1", instance="n3"}', values: "_x360 0+1800x360" }
      - { series: 'pontoon_tenant_cpu_seconds_total{tenant="a", id="2", instance="n1"}', values: "_x710 0+3600x10" }
      - { series: 'pontoon_tenant_stored_bytes{tenant="a", id="1", instance="n1"}', values: "_ 1073741824x719" }
      - { series: 'pontoon_tenant_stored_bytes{tenant="a", id="1", instance="n2"}', values: "_ 1073741824x359" }
      - { series: 'pontoon_tenant_stored_bytes{tenant="a", id="1", instance="n3"}', values: "_x361 1073741824x359" }
    promql_expr_test:
      - expr: round(sum by (tenant, id) (increase(pontoon_tenant_cpu_seconds_total[30d])) / 3600)
        eval_time: 30d
        exp_samples:
          - { labels: '{tenant="a", id="1"}', value: 1080 }
          - { labels: '{tenant="a", id="2"}', value: 10 }
      - expr: sum_over_time(sum by (tenant, id) (pontoon_tenant_stored_bytes)[30d:1h]) / 2^30
        eval_time: 30d
        exp_samples:
          - { labels: '{tenant="a", id="1"}', value: 1440 }
