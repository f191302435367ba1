# Run by tests/clients/test_monitoring.py, or by hand: promtool test rules alerts.test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: a healthy cluster is silent
    interval: 1m
    input_series:
      - {series: 'up{job="meridian",datacenter="dc-a",instance="a1"}', values: 1x360}
      - {series: 'up{job="meridian",datacenter="dc-b",instance="b1"}', values: 1x360}
      - {series: 'meridian_replication_link_up{datacenter="dc-b",instance="b1",source="dc-a"}', values: 1x360}
      - series: 'meridian_replication_durable_lag_seconds{datacenter="dc-b",instance="b1",source="dc-a"}'
        values: 1.5x360
      - {series: 'meridian_replication_parked_ranges{datacenter="dc-b",instance="b1",source="dc-a"}', values: 0x360}
      - series: 'meridian_replication_backpressure_seconds{datacenter="dc-a",instance="a1",destination="dc-b"}'
        values: 0x360
      - {series: 'meridian_clock_offset_seconds{datacenter="dc-b",instance="b1",source="dc-a"}', values: -0.01x360}
      - {series: 'meridian_certificate_expiry_seconds{datacenter="dc-a",instance="a1"}', values: 315360000x360}
      # Half of the disk is free, and 1 GB is added each day.
      - {series: 'meridian_disk_size_bytes{datacenter="dc-a",instance="a1"}', values: 1000000000000x360}
      - {series: 'meridian_disk_free_bytes{datacenter="dc-a",instance="a1"}', values: 500000000000-694444x360}
      - {series: 'meridian_disk_full{datacenter="dc-a",instance="a1"}', values: 0x360}
      - {series: 'meridian_damaged_ranges{datacenter="dc-a",instance="a1"}', values: 0x360}
      - {series: 'meridian_verification_repaired_total{datacenter="dc-a",instance="a1"}', values: 0x360}
      - {series: 'meridian_verification_oldest_seconds{datacenter="dc-a",instance="a1"}', values: 0+60x360}
      - series:
          'meridian_requests_total{datacenter="dc-a",instance="a1",gateway="s3",operation="PutObject",status="200"}'
        values: 0+6000x360
      - series:
          'meridian_requests_total{datacenter="dc-a",instance="a1",gateway="s3",operation="PutObject",status="503"}'
        values: 0+6x360
      - {series: 'meridian_proxied_reads_total{datacenter="dc-a",instance="a1",outcome="failed"}', values: 0x360}
      - series: 'meridian_bucket_bytes{datacenter="dc-a",instance="a1",bucket="photos",owner="ann",kind="current"}'
        values: 500x360
      - series: 'meridian_bucket_quota_bytes{datacenter="dc-a",instance="a1",bucket="photos",owner="ann"}'
        values: 1000x360
    promql_expr_test:
      - {expr: 'count(ALERTS) or vector(0)', eval_time: 10m, exp_samples: [{labels: '{}', value: 0}]}
      - {expr: 'count(ALERTS) or vector(0)', eval_time: 6h, exp_samples: [{labels: '{}', value: 0}]}

  - name: an error fires before a warning, and once for all nodes
    interval: 1m
    input_series:
      - {series: 'meridian_health_check{datacenter="dc-a",instance="a1",id="kms-fails",severity="error"}', values: 1x9}
      - {series: 'meridian_health_check{datacenter="dc-a",instance="a2",id="kms-fails",severity="error"}', values: 1x9}
      - series: 'meridian_health_check{datacenter="dc-a",instance="a1",id="disk-full",severity="warning"}'
        values: 1x9
      - {series: 'up{job="meridian",datacenter="dc-a",instance="a1"}', values: 1x9}
    promql_expr_test:
      - expr: count by (alertname, id) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="MeridianHealthError",id="kms-fails"}', value: 1}
      - expr: count by (alertname, id) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="MeridianHealthError",id="kms-fails"}', value: 1}
          - {labels: '{alertname="MeridianHealthWarning",id="disk-full"}', value: 1}

  - name: a node stops, and its datacenter goes on
    interval: 1m
    input_series:
      - {series: 'up{job="meridian",datacenter="dc-a",instance="a1"}', values: 1x5 0x10}
      - {series: 'up{job="meridian",datacenter="dc-a",instance="a2"}', values: 1x15}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - labels: 'ALERTS{alertname="MeridianNodeDown",alertstate="firing",
              datacenter="dc-a",instance="a1",job="meridian",severity="warning"}'
            value: 1

  - name: all nodes of a datacenter stop
    interval: 1m
    input_series:
      - {series: 'up{job="meridian",datacenter="dc-a",instance="a1"}', values: 1x5 0x10}
      - {series: 'up{job="meridian",datacenter="dc-b",instance="b1"}', values: 1x15}
    alert_rule_test:
      - alertname: MeridianDatacenterDown
        eval_time: 4m
      - alertname: MeridianDatacenterDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, datacenter: dc-a}
            exp_annotations:
              summary: No node of dc-a responds
              runbook: docs/troubleshooting.md#a-datacenter-cannot-be-reached

  - name: the link from dc-a to dc-b is cut, and dc-c still has everything
    interval: 1m
    input_series:
      - {series: 'up{job="meridian",datacenter="dc-b",instance="b1"}', values: 1x15}
      - {series: 'meridian_replication_link_up{datacenter="dc-b",instance="b1",source="dc-a"}', values: 1x5 0x10}
      - {series: 'meridian_replication_link_up{datacenter="dc-c",instance="c1",source="dc-a"}', values: 1x15}
      - series: 'meridian_replication_durable_lag_seconds{datacenter="dc-b",instance="b1",source="dc-a"}'
        values: 1x5 60+60x10
      - series: 'meridian_replication_durable_lag_seconds{datacenter="dc-c",instance="c1",source="dc-a"}'
        values: 1x15
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - labels: 'ALERTS{alertname="MeridianLinkDown",alertstate="firing",
              datacenter="dc-b",source="dc-a",severity="critical"}'
            value: 1
          - labels: 'ALERTS{alertname="MeridianReplicationBehind",alertstate="firing",
              datacenter="dc-b",source="dc-a",severity="warning"}'
            value: 1

  - name: dc-a is cut off from all others
    interval: 1m
    input_series:
      - series: 'meridian_replication_durable_lag_seconds{datacenter="dc-b",instance="b1",source="dc-a"}'
        values: 1x5 60+60x10
      - series: 'meridian_replication_durable_lag_seconds{datacenter="dc-c",instance="c1",source="dc-a"}'
        values: 1x5 120+60x10
    alert_rule_test:
      - alertname: MeridianWritesAtRisk
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, source: dc-a}
            exp_annotations:
              summary: If dc-a were lost now, the writes of its last 5m 0s would be lost
              runbook: docs/troubleshooting.md#a-datacenter-is-behind

  - name: segments are not rebuilt
    interval: 1m
    input_series:
      - {series: 'meridian_segments_missing{instance="a1"}', values: 0x5 2x40}
    alert_rule_test:
      - {alertname: MeridianSegmentsMissing, eval_time: 30m}
      - alertname: MeridianSegmentsMissing
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a1}
            exp_annotations:
              summary: The datacenter of a1 misses segments of erasure codes
              runbook: docs/storage.md#erasure-codes
  - name: a data disk wears out and fails
    interval: 1m
    input_series:
      - {series: 'meridian_data_disk_failed{instance="a1",disk="/b"}', values: 0x5 1x10}
      - {series: 'meridian_data_disk_predicts_failure{instance="a1",disk="/b"}', values: 0x5 1x10}
      - {series: 'meridian_data_disk_wear_ratio{instance="a1",disk="/b"}', values: 0.9x5 0.91x10}
    alert_rule_test:
      - {alertname: MeridianDiskFailed, eval_time: 5m}
      - alertname: MeridianDiskFailed
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, instance: a1, disk: /b}
            exp_annotations:
              summary: The disk /b of a1 has failed
              runbook: docs/storage.md#when-a-disk-fails
      - {alertname: MeridianDiskPredictsFailure, eval_time: 5m}
      - alertname: MeridianDiskPredictsFailure
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a1, disk: /b}
            exp_annotations:
              summary: The disk /b of a1 predicts its failure
              runbook: docs/storage.md#smart
      - {alertname: MeridianDiskWornOut, eval_time: 5m}
      - alertname: MeridianDiskWornOut
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a1, disk: /b}
            exp_annotations:
              summary: The disk /b of a1 has used 90 % of its endurance
              runbook: docs/storage.md#smart

  - name: a disk fills up, is nearly full, and then full
    interval: 2m
    input_series:
      # The disk has 1 TB, and its free space shrinks by 100 GB an hour.
      - {series: 'meridian_disk_size_bytes{datacenter="dc-a",instance="a1"}', values: 1000000000000x300}
      - {series: 'meridian_disk_free_bytes{datacenter="dc-a",instance="a1"}', values: 1000000000000-3333333333x300}
      - {series: 'meridian_disk_full{datacenter="dc-a",instance="a1"}', values: 0x290 1x10}
    alert_rule_test:
      - {alertname: MeridianDiskFillsUp, eval_time: 5h}
      - alertname: MeridianDiskFillsUp
        eval_time: 8h
        exp_alerts:
          - exp_labels: {severity: warning, datacenter: dc-a, instance: a1}
            exp_annotations:
              summary: The disk of a1 is full within four days if it goes on like this
              runbook: docs/troubleshooting.md#a-disk-is-full
      - {alertname: MeridianDiskNearlyFull, eval_time: 9h}
      - alertname: MeridianDiskNearlyFull
        eval_time: 570m
        exp_alerts:
          - exp_labels: {severity: warning, datacenter: dc-a, instance: a1}
            exp_annotations:
              summary: 5% of the disk of a1 is free
              runbook: docs/troubleshooting.md#a-disk-is-full
      - {alertname: MeridianDiskFull, eval_time: 9h}
      - alertname: MeridianDiskFull
        eval_time: 10h
        exp_alerts:
          - exp_labels: {severity: critical, datacenter: dc-a, instance: a1}
            exp_annotations:
              summary: 'The disk of a1 is full: it refuses writes'
              runbook: docs/troubleshooting.md#a-disk-is-full

  - name: everything else that needs attention
    interval: 2m
    input_series:
      - {series: 'up{job="meridian",datacenter="dc-a",instance="a1"}', values: 1x100}
      - {series: 'meridian_replication_parked_ranges{datacenter="dc-b",instance="b1",source="dc-a"}', values: 2x100}
      - series: 'meridian_replication_backpressure_seconds{datacenter="dc-a",instance="a1",destination="dc-b"}'
        values: 0.2x100
      - {series: 'meridian_clock_offset_seconds{datacenter="dc-b",instance="b1",source="dc-a"}', values: -0.4x100}
      - {series: 'meridian_certificate_expiry_seconds{datacenter="dc-a",instance="a1"}', values: 500000x100}
      - {series: 'meridian_client_certificate_expiry_seconds{datacenter="dc-a",instance="a1"}', values: 500000x100}
      - {series: 'meridian_damaged_ranges{datacenter="dc-a",instance="a1"}', values: 1x100}
      - {series: 'meridian_verification_repaired_total{datacenter="dc-a",instance="a1"}', values: 0x10 1x90}
      - {series: 'meridian_verification_oldest_seconds{datacenter="dc-a",instance="a1"}', values: 3000000x100}
      - series:
          'meridian_requests_total{datacenter="dc-a",instance="a1",gateway="s3",operation="PutObject",status="200"}'
        values: 0+90x100
      - series:
          'meridian_requests_total{datacenter="dc-a",instance="a1",gateway="s3",operation="PutObject",status="503"}'
        values: 0+10x100
      - {series: 'meridian_proxied_reads_total{datacenter="dc-a",instance="a1",outcome="failed"}', values: 0+10x100}
      - series: 'meridian_bucket_bytes{datacenter="dc-a",instance="a1",bucket="photos",owner="ann",kind="current"}'
        values: 500x100
      - series: 'meridian_bucket_bytes{datacenter="dc-a",instance="a2",bucket="photos",owner="ann",kind="noncurrent"}'
        values: 450x100
      - series: 'meridian_bucket_quota_bytes{datacenter="dc-a",instance="a1",bucket="photos",owner="ann"}'
        values: 1000x100
      - series: 'meridian_bucket_quota_bytes{datacenter="dc-a",instance="a2",bucket="photos",owner="ann"}'
        values: 1000x100
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3h
        exp_samples:
          - {labels: '{alertname="MeridianCertificateExpires"}', value: 1}
          - {labels: '{alertname="MeridianCertificateExpiresSoon"}', value: 1}
          - {labels: '{alertname="MeridianClientCertificateExpiresSoon"}', value: 1}
          - {labels: '{alertname="MeridianClockWrong"}', value: 1}
          - {labels: '{alertname="MeridianDataDamaged"}', value: 1}
          - {labels: '{alertname="MeridianDiskChangesData"}', value: 1}
          - {labels: '{alertname="MeridianQuotaNearlyReached"}', value: 1}
          - {labels: '{alertname="MeridianRangesParked"}', value: 1}
          - {labels: '{alertname="MeridianReadsFail"}', value: 1}
          - {labels: '{alertname="MeridianRequestsFail"}', value: 1}
          - {labels: '{alertname="MeridianVerificationBehind"}', value: 1}
          - {labels: '{alertname="MeridianWritesDelayed"}', value: 1}

  - name: Prometheus has lost its targets
    interval: 1m
    input_series: []
    alert_rule_test:
      - alertname: MeridianNotMonitored
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, job: meridian}
            exp_annotations:
              summary: Prometheus has no target of the job `meridian`
              runbook: docs/monitoring/README.md#set-up-prometheus
