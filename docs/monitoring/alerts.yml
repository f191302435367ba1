# Alert rules for Prometheus. They need the job name `meridian` and a label `datacenter` on each target: see
# prometheus.yml in this directory. Tests: alerts.test.yml, by `promtool test rules`.
#
# A `critical` alert needs attention immediately. A `warning` needs attention within a working day.
# `runbook` names a section of the documentation.
groups:
  - name: meridian-health
    rules:
      - alert: MeridianHealthError
        expr: max by (datacenter, id) (meridian_health_check{severity="error"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.id }} in {{ $labels.datacenter }}: see `meridian status`"
          runbook: docs/troubleshooting.md#health-checks
      - alert: MeridianHealthWarning
        expr: max by (datacenter, id) (meridian_health_check{severity="warning"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.id }} in {{ $labels.datacenter }}: see `meridian status`"
          runbook: docs/troubleshooting.md#health-checks

  - name: meridian-nodes
    rules:
      - alert: MeridianNodeDown
        expr: up{job="meridian"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} in {{ $labels.datacenter }} does not respond"
          runbook: docs/troubleshooting.md#a-node-is-down
      - alert: MeridianDatacenterDown
        expr: sum by (datacenter) (up{job="meridian"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.datacenter }} responds"
          runbook: docs/troubleshooting.md#a-datacenter-cannot-be-reached
      - alert: MeridianNotMonitored
        expr: absent(up{job="meridian"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus has no target of the job `meridian`"
          runbook: docs/monitoring/README.md#set-up-prometheus
      - alert: MeridianClockWrong
        expr: abs(meridian_clock_offset_seconds) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The clocks of {{ $labels.instance }} and {{ $labels.source }} differ by {{ $value | humanizeDuration }}
          runbook: docs/troubleshooting.md#a-clock-is-wrong
      - alert: MeridianCertificateExpires
        expr: meridian_certificate_expiry_seconds - time() < 30 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          runbook: docs/secrets.md#secrets-and-certificates
      - alert: MeridianCertificateExpiresSoon
        expr: meridian_certificate_expiry_seconds - time() < 7 * 86400
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: >-
            The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}. Then other nodes
            refuse it
          runbook: docs/secrets.md#secrets-and-certificates
      - alert: MeridianClientCertificateExpiresSoon
        expr: meridian_client_certificate_expiry_seconds - time() < 7 * 86400
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: >-
            A certificate for the clients of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}. Then
            they refuse it
          runbook: docs/deploy.md#certificates-for-clients

  - name: meridian-replication
    rules:
      - alert: MeridianLinkDown
        expr: min by (datacenter, source) (meridian_replication_link_up) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.datacenter }} receives nothing from {{ $labels.source }}"
          runbook: docs/troubleshooting.md#a-datacenter-cannot-be-reached
      - alert: MeridianReplicationBehind
        expr: max by (datacenter, source) (meridian_replication_durable_lag_seconds) > 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.datacenter }} is {{ $value | humanizeDuration }} behind {{ $labels.source }}"
          runbook: docs/troubleshooting.md#a-datacenter-is-behind
      # A write survives if any other datacenter has it, so the smallest lag determines what would be lost.
      - alert: MeridianWritesAtRisk
        expr: min by (source) (max by (datacenter, source) (meridian_replication_durable_lag_seconds)) > 60
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            If {{ $labels.source }} were lost now, the writes of its last {{ $value | humanizeDuration }} would be lost
          runbook: docs/troubleshooting.md#a-datacenter-is-behind
      - alert: MeridianRangesParked
        expr: sum by (datacenter, source) (meridian_replication_parked_ranges) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $value }} copies of data of {{ $labels.source }} in {{ $labels.datacenter }} are stalled, because some
            bytes can be read nowhere
          runbook: docs/troubleshooting.md#data-is-damaged
      - alert: MeridianWritesDelayed
        expr: max by (datacenter, destination) (meridian_replication_backpressure_seconds) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            Writes in {{ $labels.datacenter }} are slowed down, because {{ $labels.destination }} does not keep up
          runbook: docs/troubleshooting.md#a-datacenter-is-behind

  - name: meridian-disks
    rules:
      - alert: MeridianDiskFillsUp
        expr: |
          predict_linear(meridian_disk_free_bytes[6h], 4 * 86400) < 0
            and meridian_disk_free_bytes / meridian_disk_size_bytes < 0.4
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full within four days if it goes on like this"
          runbook: docs/troubleshooting.md#a-disk-is-full
      - alert: MeridianDiskNearlyFull
        expr: meridian_disk_free_bytes / meridian_disk_size_bytes < 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the disk of {{ $labels.instance }} is free"
          runbook: docs/troubleshooting.md#a-disk-is-full
      - alert: MeridianDiskFull
        expr: meridian_disk_full > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full: it refuses writes"
          runbook: docs/troubleshooting.md#a-disk-is-full
      - alert: MeridianSegmentsMissing
        expr: meridian_segments_missing > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The datacenter of {{ $labels.instance }} misses segments of erasure codes"
          runbook: docs/storage.md#erasure-codes
      - alert: MeridianDiskFailed
        expr: meridian_data_disk_failed > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk {{ $labels.disk }} of {{ $labels.instance }} has failed"
          runbook: docs/storage.md#when-a-disk-fails
      - alert: MeridianDiskPredictsFailure
        expr: meridian_data_disk_predicts_failure > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk {{ $labels.disk }} of {{ $labels.instance }} predicts its failure"
          runbook: docs/storage.md#smart
      - alert: MeridianDiskWornOut
        expr: meridian_data_disk_wear_ratio > 0.9
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk {{ $labels.disk }} of {{ $labels.instance }} has used 90 % of its endurance"
          runbook: docs/storage.md#smart
      - alert: MeridianDataDamaged
        expr: meridian_damaged_ranges > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} damaged ranges on {{ $labels.instance }} can be repaired from no other copy"
          runbook: docs/troubleshooting.md#data-is-damaged
      - alert: MeridianDiskChangesData
        expr: increase(meridian_verification_repaired_total[1d]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has changed stored data, which was repaired from another copy"
          runbook: docs/troubleshooting.md#a-disk-reports-errors
      - alert: MeridianVerificationBehind
        expr: meridian_verification_oldest_seconds > 33 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Some data on {{ $labels.instance }} was not verified for {{ $value | humanizeDuration }}"
          runbook: docs/operate.md#verify-stored-data

  - name: meridian-clients
    rules:
      - alert: MeridianRequestsFail
        expr: |
          sum by (datacenter) (rate(meridian_requests_total{status=~"5..",operation!~"readyz|writez|stopz|Health"}[5m]))
            / sum by (datacenter) (rate(meridian_requests_total{operation!~"readyz|writez|stopz|healthz|Health"}[5m]))
            > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests in {{ $labels.datacenter }} fail"
          runbook: docs/troubleshooting.md#errors-that-clients-receive
      - alert: MeridianReadsFail
        expr: increase(meridian_proxied_reads_total{outcome="failed"}[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Clients of {{ $labels.instance }} receive 503 for objects whose bytes cannot be reached"
          runbook: docs/troubleshooting.md#errors-that-clients-receive
      # This alert needs the setting `rest.bucket_metrics`. Without it, /metrics has no series for individual buckets.
      - alert: MeridianQuotaNearlyReached
        expr: |
          sum by (datacenter, bucket) (meridian_bucket_bytes)
            / max by (datacenter, bucket) (meridian_bucket_quota_bytes) > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The bucket {{ $labels.bucket }} uses {{ $value | humanizePercentage }} of its quota"
          runbook: docs/operate.md#buckets
