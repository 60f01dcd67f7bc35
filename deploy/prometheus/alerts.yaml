# Each cluster is a job of its own, with a name that begins with `pontoon`. Alerts with the label `scope: tenant` concern one
# keyspace: route them to its owner. The others concern the cluster.
groups:
  - name: pontoon
    rules:
      - alert: PontoonStoreDown
        expr: up{job=~"pontoon.*"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not respond. Groups keep serving while they have a quorum; a second failure may cost it."
      - alert: PontoonNoStores
        # Kubernetes lists no target for a pod that cannot be scheduled, so `up` is absent instead of 0.
        expr: |
          absent(up{job=~"pontoon.*"})
            or (count by (job) (count_over_time(up{job=~"pontoon.*"}[1h])) unless count by (job) (up))
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus finds no store of a cluster, so no other alert can fire. Check its pods, and the scrape configuration."
      - alert: PontoonKeyspacesUnavailable
        # The least count, because a store that is cut off sees every keyspace as unavailable.
        expr: min by (job) (pontoon_keyspaces_unavailable) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} keyspaces have no quorum. Start the stores that are down; `pontoon status` names them."
      - alert: PontoonKeyspacesUnderReplicated
        expr: min by (job) (pontoon_keyspaces_under_replicated) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} keyspaces lack replicas, and the cluster has not rebuilt them. Start or add a store with free space."
      - alert: PontoonKeyspacesZoneDependent
        expr: min by (job) (pontoon_keyspaces_zone_dependent) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The loss of one zone would stop {{ $value }} keyspaces; `pontoon status` names some."
      - alert: PontoonCannotGoOn
        expr: increase(pontoon_restarts_total[15m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} restarted itself after a fatal error; `pontoon status` says why. It retries until the cause is fixed."
      - alert: PontoonDataDamaged
        expr: pontoon_groups_damaged > 0
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has not been able to repair {{ $value }} damaged keyspaces; `pontoon status` names them."
      - alert: PontoonDamageFound
        expr: increase(pontoon_damage_found_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has found damaged data. It repairs that from the other stores; check its disk."
      - alert: PontoonReplicasDiffer
        expr: pontoon_replicas_differ > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Replicas of keyspaces that {{ $labels.instance }} leads have different states; `pontoon status` there says which."
      - alert: PontoonReplicasStopped
        expr: pontoon_replicas_stopped > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Replicas on {{ $labels.instance }} have failed and have not been reopened; `pontoon status` says which, and why."
      - alert: PontoonDiskNearlyFull
        expr: pontoon_log_space_low == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has less free disk space than its reserve and leads no groups. Free some space; it resumes automatically."
      - alert: PontoonDiskFilling
        expr: pontoon_state_disk_free_bytes - pontoon_state_disk_reserve_bytes < 0.15 * pontoon_state_disk_capacity_bytes
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} can use less than 15 % more of its disk before it rejects writes. Compact or delete keyspaces, or enlarge the disk."
      - alert: PontoonDiskFullSoon
        expr: predict_linear(pontoon_state_disk_free_bytes[1h], 4 * 3600) < pontoon_state_disk_reserve_bytes
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "At the rate of the last hour, the disk of {{ $labels.instance }} is full within four hours. Look for a keyspace that is not compacted."
      - alert: PontoonKeyspaceFilling
        expr: max by (keyspace) (pontoon_keyspace_quota_used_ratio) > 0.8
        for: 1m
        labels: { severity: info, scope: tenant }
        annotations:
          summary: "The keyspace {{ $labels.keyspace }} uses {{ $value | humanizePercentage }} of its quota. Compact it, delete keys, or raise the quota."
      - alert: PontoonKeyspaceFull
        expr: max by (keyspace) (pontoon_keyspace_alarm{alarm="NOSPACE"}) == 1
        for: 1m
        labels: { severity: info, scope: tenant }
        annotations:
          summary: "The keyspace {{ $labels.keyspace }} rejects puts. Delete and compact, or give it a larger quota; `pontoon explain {{ $labels.keyspace }}` says more."
      - alert: PontoonRequestsFail
        expr: max by (keyspace, cause) (pontoon_keyspace_failure_ratio) > 0.05
        for: 2m
        labels: { severity: info, scope: tenant }
        annotations:
          summary: "More than 5 % of the requests to the keyspace {{ $labels.keyspace }} fail on one store ({{ $labels.cause }}); `pontoon explain {{ $labels.keyspace }}` says what to do."
      - alert: PontoonClientLockedOut
        expr: max by (keyspace) (pontoon_keyspace_locked_out_clients) > 0
        for: 2m
        labels: { severity: info, scope: tenant }
        annotations:
          summary: "A client of the keyspace {{ $labels.keyspace }} is locked out; `pontoon explain {{ $labels.keyspace }}` says since when, and from where."
      - alert: PontoonCallersRefused
        # Anyone who reaches the port can cause this, so it must not page.
        expr: sum by (job, cause) (increase(pontoon_unauthenticated_failures_total[5m])) > 0
        for: 5m
        labels: { severity: info }
        annotations:
          summary: "Unauthenticated callers keep being refused ({{ $labels.cause }}). If they are your clients, `pontoon status --problems` has their addresses and the fix."
      - alert: PontoonBackupBehind
        expr: max by (instance) (pontoon_backup_behind_seconds) > 30
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The backup of the groups that {{ $labels.instance }} leads lacks changes that are older than 30 seconds; `pontoon status` there says why."
      - alert: PontoonStandbyBehind
        expr: max by (instance) (pontoon_standby_behind_seconds) > 30
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The standby cluster of {{ $labels.instance }} is more than 30 seconds behind its primary; `pontoon status` there says why."
      - alert: PontoonDiskSlow
        expr: histogram_quantile(0.99, sum by (le, instance) (rate(pontoon_log_sync_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The p99 disk sync latency of {{ $labels.instance }} exceeds 100 ms, which delays writes. Give its log a disk of its own, or a faster one."
      - alert: PontoonCertificateEnds
        expr: pontoon_certificate_end_timestamp_seconds - time() < 7 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} for its {{ $labels.listener }} listener expires within a week. Write a new one to its file; the store reloads it without a restart."
      - alert: PontoonCredentialEnds
        expr: min by (job, kind) (pontoon_credential_end_timestamp_seconds) - time() < 7 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "A credential of the kind {{ $labels.kind }} expires within a week. `pontoon status` names it and the command that renews it."
      - alert: PontoonNoQuorum
        expr: sum by (job) (up{job=~"pontoon.*"}) * 2 <= count by (job) (up{job=~"pontoon.*"})
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Half of the stores or more do not answer, so writes wait. Start them; `pontoon status` names them."
      - alert: PontoonNoLeader
        expr: min by (job) (pontoon_groups_without_leader) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Groups have no leader on any store that answers; `pontoon status` names them and says why."
      - alert: PontoonLeadsNothing
        expr: sum by (job) (pontoon_groups_led) < max by (job) (pontoon_groups)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Some groups have no leader: too few of their stores are up, or cannot reach each other."
      - alert: PontoonPeerUnreachable
        expr: min by (instance, store, lane) (pontoon_peer_link_up{direction="out"}) == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has no {{ $labels.lane }} connection to store {{ $labels.store }}; `pontoon status` says why."
      - alert: PontoonDroppedMessages
        expr: rate(pontoon_peer_dropped_messages_total[5m]) > 10
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} drops messages to its peers: a store is too slow, or a link lacks bandwidth."
      - alert: PontoonConnectionsScarce
        expr: pontoon_connections > 0.9 * pontoon_connections_max
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.listener }} listener of {{ $labels.instance }} is near its connection limit. Raise the limit of open files, or let clients share connections."
      - alert: PontoonWritesPileUp
        expr: pontoon_waiting_proposals > 14000
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is near its limit of pending writes, and is about to reject some; `pontoon status` says what is slow."
      - alert: PontoonAdminApiOpen
        expr: pontoon_admin_api_open == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "Any client that reaches {{ $labels.instance }} over the network may delete keyspaces and remove stores. Add an operator: `pontoon operator add NAME --role admin`."
