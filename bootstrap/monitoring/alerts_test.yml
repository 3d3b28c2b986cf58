# Each case lists everything that fires after 40 minutes.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: a bootstrap that is down, but not one that just restarted
    interval: 1m
    input_series:
      - {series: 'up{instance="a", job="geo-diloco-bootstrap"}', values: '0x40'}
      - {series: 'geo_diloco_bootstrap_dht_up{instance="b"}', values: '0x40'}
      - {series: 'up{instance="c", job="geo-diloco-bootstrap"}', values: '1x37 0 0 0'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="GeoDilocoBootstrapDown", instance="a"}', value: 1}
          - {labels: '{alertname="GeoDilocoBootstrapDown", instance="b"}', value: 1}

  - name: a bootstrap that lost the others, but not a single one
    interval: 1m
    input_series:
      - {series: 'geo_diloco_bootstrap_joins_connected{instance="a"}', values: '0x40'}
      - {series: 'geo_diloco_bootstrap_joins_configured{instance="a"}', values: '1x40'}
      - {series: 'geo_diloco_bootstrap_joins_connected{instance="b"}', values: '0x40'}
      - {series: 'geo_diloco_bootstrap_joins_configured{instance="b"}', values: '0x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="GeoDilocoBootstrapIsolated", instance="a"}', value: 1}

  - name: records near the limit
    interval: 1m
    input_series:
      - {series: 'geo_diloco_bootstrap_records{instance="a"}', values: '95x40'}
      - {series: 'geo_diloco_bootstrap_records_limit{instance="a"}', values: '100x40'}
      - {series: 'geo_diloco_bootstrap_records{instance="b"}', values: '50x40'}
      - {series: 'geo_diloco_bootstrap_records_limit{instance="b"}', values: '100x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="GeoDilocoBootstrapNearlyFull", instance="a"}', value: 1}

  - name: a server that died, but not a learner or a server whose run ended
    interval: 1m
    input_series:
      - {series: 'up{instance="a", job="geo-diloco-server"}', values: '1 1 0x38'}
      - {series: 'geo_diloco_finished{instance="a", run="earlier"}', values: '1 stale'}
      - {series: 'geo_diloco_finished{instance="a", run="a"}', values: '_ 0 stale'}
      - {series: 'up{instance="b", job="geo-diloco-server"}', values: '1 1 0x38'}
      - {series: 'geo_diloco_finished{instance="b", run="b"}', values: '0 1 stale'}
      - {series: 'up{instance="c", job="geo-diloco-learner"}', values: '0x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="GeoDilocoServerDown", instance="a"}', value: 1}

  - name: a run without a syncer, but not one lost peer or a finished run
    interval: 1m
    input_series:
      - {series: 'geo_diloco_connected{instance="a", run="a"}', values: '0x40'}
      - {series: 'geo_diloco_connected{instance="b1", run="b"}', values: '0x40'}
      - {series: 'geo_diloco_connected{instance="b2", run="b"}', values: '1x40'}
      - {series: 'geo_diloco_connected{instance="c", run="c"}', values: '0x40'}
      - {series: 'geo_diloco_finished{instance="c", run="c"}', values: '1x40'}
    promql_expr_test:
      - expr: count by (alertname, run) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="GeoDilocoNoSyncer", run="a"}', value: 1}

  - name: a stall, unless only a disconnected peer sees it
    interval: 1m
    input_series:
      - {series: 'geo_diloco_health{instance="a", run="a", state="stalled"}', values: '1x40'}
      - {series: 'geo_diloco_connected{instance="a", run="a"}', values: '1x40'}
      - {series: 'geo_diloco_health{instance="b", run="b", state="stalled"}', values: '1x40'}
      - {series: 'geo_diloco_connected{instance="b", run="b"}', values: '0x40'}
      - {series: 'geo_diloco_connected{instance="syncer", run="b"}', values: '1x40'}
    promql_expr_test:
      - expr: count by (alertname, run) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="GeoDilocoRunStalled", run="a"}', value: 1}

  - name: a silent learner, but not one that trains or has just restarted
    interval: 1m
    input_series:
      - {series: 'geo_diloco_learner_silent_seconds{run="a", name="north", peer="n"}', values: '0x29 60+60x10'}
      - {series: 'geo_diloco_learner_silent_seconds{run="a", name="south", peer="s"}', values: '0x40'}
      - {series: 'geo_diloco_learner_silent_seconds{run="a", name="west", peer="w"}', values: '0x38 60 120'}
    promql_expr_test:
      - expr: count by (alertname, name) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="GeoDilocoLearnerSilent", name="north"}', value: 1}

  - name: a rising loss
    interval: 1m
    input_series:
      - {series: 'geo_diloco_problem{instance="a", run="a", code="loss_rising"}', values: '1x40'}
      - {series: 'geo_diloco_problem{instance="b", run="b", code="loss_rising"}', values: '0x40'}
    promql_expr_test:
      - expr: count by (alertname, run) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="GeoDilocoLossRising", run="a"}', value: 1}

  - name: a full disk
    interval: 1m
    input_series:
      - {series: 'geo_diloco_problem{instance="a", run="a", code="disk_full"}', values: '1x40'}
      - {series: 'geo_diloco_problem{instance="b", run="b", code="disk_full"}', values: '0x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="GeoDilocoDiskFull", instance="a"}', value: 1}

  - name: a syncer without bootstraps, but not a learner
    interval: 1m
    input_series:
      - {series: 'geo_diloco_problem{instance="a", run="a", code="bootstraps_silent"}', values: '1x40'}
      - {series: 'geo_diloco_syncer{instance="a", run="a"}', values: '1x40'}
      - {series: 'geo_diloco_problem{instance="b", run="b", code="bootstraps_silent"}', values: '1x40'}
      - {series: 'geo_diloco_syncer{instance="b", run="b"}', values: '0x40'}
    promql_expr_test:
      - expr: count by (alertname, run) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="GeoDilocoBootstrapsUnreachable", run="a"}', value: 1}

  - name: no failover, as the syncer sees it
    interval: 1m
    input_series:
      - {series: 'geo_diloco_failover_possible{instance="a", run="a"}', values: '0x40'}
      - {series: 'geo_diloco_syncer{instance="a", run="a"}', values: '1x40'}
      - {series: 'geo_diloco_failover_possible{instance="b", run="b"}', values: '0x40'}
      - {series: 'geo_diloco_syncer{instance="b", run="b"}', values: '0x40'}
    promql_expr_test:
      - expr: count by (alertname, run) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="GeoDilocoNoFailover", run="a"}', value: 1}

  - name: an overdue backup, relative to its interval
    interval: 1m
    input_series:
      - {series: 'geo_diloco_backup_pending_seconds{instance="a", run="a"}', values: '600+60x40'}
      - {series: 'geo_diloco_backup_interval_seconds{instance="a", run="a"}', values: '600x40'}
      - {series: 'geo_diloco_backup_pending_seconds{instance="b", run="b"}', values: '600+60x40'}
      - {series: 'geo_diloco_backup_interval_seconds{instance="b", run="b"}', values: '3600x40'}
    promql_expr_test:
      - expr: count by (alertname, run) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="GeoDilocoBackupOverdue", run="a"}', value: 1}

  - name: a failover to a standby without backups, but not a run that never had any
    interval: 1m
    input_series:
      - {series: 'geo_diloco_backup_enabled{instance="founder", run="a"}', values: '1 1 stale'}
      - {series: 'geo_diloco_backup_enabled{instance="standby", run="a"}', values: '0x40'}
      - {series: 'geo_diloco_syncer{instance="standby", run="a"}', values: '0 0 1x38'}
      - {series: 'geo_diloco_backup_enabled{instance="b", run="b"}', values: '0x40'}
      - {series: 'geo_diloco_syncer{instance="b", run="b"}', values: '1x40'}
    promql_expr_test:
      - expr: count by (alertname, run) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="GeoDilocoBackupsStopped", run="a"}', value: 1}
