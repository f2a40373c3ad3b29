groups:
  - name: k0s
    rules:
      - alert: K0sControllerDown
        expr: up{job="k0s"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The controller {{ $labels.instance }} is unreachable."
      - alert: K0sNotReady
        expr: k0s_ready == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is not ready. `k0s status` there says why."
      - alert: K0sProblem
        expr: k0s_problems{severity="Error"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subject }} has an error on {{ $labels.instance }}. `k0s status` there shows it."
      - alert: K0sComponentRestarts
        expr: increase(k0s_component_restarts_total[30m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.component }} on {{ $labels.instance }} exits again and again. See `k0s status components`."
      - alert: K0sBackupIsOld
        # For a schedule of at least once a day.
        expr: time() - k0s_backup_last_archive_timestamp_seconds > 25 * 3600
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The newest archive is more than a day old. `k0s status` on {{ $labels.instance }} says why."
      - alert: K0sBackupLags
        expr: k0s_backup_lag_seconds > 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Changes do not reach the backup's target. `k0s status` on {{ $labels.instance }} says why."
      - alert: K0sBackupStands
        # Also when no controller takes the backups. An idle cluster sends its changes every three minutes.
        expr: time() - k0s_backup_newest_state_timestamp_seconds > 600 and k0s_backup_continuous == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A restore would lose the last {{ $value | humanizeDuration }}. See `k0s status` on {{ $labels.instance }}."
      - alert: K0sBackupHasShrunk
        # Retention never takes more than two thirds at once, unless it keeps a single archive.
        expr: 3 * (time() - k0s_backup_oldest_state_timestamp_seconds) < time() - 3600 - (k0s_backup_oldest_state_timestamp_seconds offset 1h > 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A restore can go back much less far than an hour ago. See `k0s backup list` on {{ $labels.instance }}."
      - alert: K0sBackupIsAbsent
        # Remove it if the cluster is saved in another way.
        expr: absent(k0s_backup_last_archive_timestamp_seconds)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "No controller reports scheduled backups."
      - alert: K0sCertificateExpires
        expr: k0s_certificate_days_left < 14
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.instance }} expires within two weeks."
      - alert: K0sDatastoreHasNoLeader
        expr: etcd_server_has_leader{job="etcd"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The datastore on {{ $labels.instance }} has no leader, so it accepts no write."
      - alert: K0sDatastoreLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total{job="etcd"}[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "The datastore changes its leader often. Check the disks and the network of the controllers."
      - alert: K0sDatastoreDiskIsSlow
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd"}[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Syncs on {{ $labels.instance }} take more than half a second."
      - alert: K0sDatastoreIsNearlyFull
        expr: etcd_mvcc_db_total_size_in_bytes{job="etcd"} / (etcd_server_quota_backend_bytes > 0) > 0.9
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The datastore on {{ $labels.instance }} has used more than 90 % of its quota."
