# Test changes with: promtool test rules alerts_test.yml
groups:
  - name: geo-diloco
    rules:
      - alert: GeoDilocoBootstrapDown
        expr: |
          up{job="geo-diloco-bootstrap"} == 0
          or geo_diloco_bootstrap_dht_up == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Bootstrap {{ $labels.instance }} or its DHT is down.
          description: Read its log and restart it. New peers need at least one bootstrap.

      - alert: GeoDilocoBootstrapIsolated
        expr: geo_diloco_bootstrap_joins_connected == 0 and geo_diloco_bootstrap_joins_configured > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Bootstrap {{ $labels.instance }} reaches none of its --join addresses.
          description: Check the other bootstraps and the firewall of their DHT ports.

      - alert: GeoDilocoBootstrapNearlyFull
        expr: geo_diloco_bootstrap_records / geo_diloco_bootstrap_records_limit > 0.9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Bootstrap {{ $labels.instance }} is near its record limit.
          description: Move some runs to a separate bootstrap, or restrict who can reach this one.

      - alert: GeoDilocoServerDown
        expr: |
          up{job="geo-diloco-server"} == 0
          unless on (instance) min by (instance) (last_over_time(geo_diloco_finished[7d])) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The founder or standby at {{ $labels.instance }} is down.
          description: Restart it with the same folder, or remove the target.

      - alert: GeoDilocoNoSyncer
        expr: |
          max by (run) (geo_diloco_connected) == 0
          unless on (run) geo_diloco_finished == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No monitored peer of run {{ $labels.run }} has a syncer.
          description: Restart the founder or a standby, and bring a majority of the electors online.

      - alert: GeoDilocoRunStalled
        expr: |
          max by (run) (
            geo_diloco_health{state="stalled"} and on (instance) geo_diloco_connected == 1
          ) == 1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: Run {{ $labels.run }} is stalled.
          description: Run `geo-diloco status` for the cause and the remedy.

      - alert: GeoDilocoLearnerSilent
        expr: max by (run, name, peer) (geo_diloco_learner_silent_seconds) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Learner {{ $labels.name }} of run {{ $labels.run }} reports no steps, or is out of reach.
          description: Check that machine, and its log for a hung training loop or data source.

      - alert: GeoDilocoLossRising
        expr: max by (run) (geo_diloco_problem{code="loss_rising"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The held-out loss of run {{ $labels.run }} is rising or not finite.
          description: Check the learners, then consider `geo-diloco rollback`.

      - alert: GeoDilocoDiskFull
        expr: geo_diloco_problem{code="disk_full"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The peer at {{ $labels.instance }} has no disk space for new work.
          description: Free some space or raise --max-disk.

      - alert: GeoDilocoBootstrapsUnreachable
        expr: |
          geo_diloco_problem{code="bootstraps_silent"} == 1
          and on (instance) geo_diloco_syncer == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The syncer of run {{ $labels.run }} reaches no bootstrap, so new peers may not find it.
          description: Run `geo-diloco doctor` on the syncer's machine.

      - alert: GeoDilocoNoFailover
        expr: |
          geo_diloco_failover_possible == 0
          and on (instance) geo_diloco_syncer == 1
          unless on (run) geo_diloco_finished == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Run {{ $labels.run }} would stop if its syncer failed.
          description: Add a standby and keep three electors online.

      - alert: GeoDilocoBackupOverdue
        expr: geo_diloco_backup_pending_seconds > 3 * geo_diloco_backup_interval_seconds + 600
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The backup of run {{ $labels.run }} is overdue.
          description: Look for backup errors in the syncer's log. If uploads are only slow, raise --backup-every.

      - alert: GeoDilocoBackupsStopped
        expr: |
          geo_diloco_backup_enabled == 0
          and on (instance) geo_diloco_syncer == 1
          and on (run) max_over_time(geo_diloco_backup_enabled[7d]) == 1
          unless on (run) geo_diloco_finished == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Run {{ $labels.run }} had backups, but its current syncer writes none.
          description: Restart the peer at {{ $labels.instance }} with --backup.
