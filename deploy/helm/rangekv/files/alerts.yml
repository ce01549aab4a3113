# The nodes judge the cluster's health, and these rules only say how long a check may fail. `rangekv ctl status` has the facts and the
# remedy. The annotation `runbook` names the page of the manual.
groups:
  - name: rangekv
    rules:
      - alert: RangeKVStoreDown
        expr: up{job="rangekv"} == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          runbook: "docs/runbooks/urgent/store-down.md"
      - alert: RangeKVCritical
        expr: max by (job, check) (rangekv_health_check{severity="critical"}) == 1
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.check }}: requests of clients fail. Run `rangekv ctl status`"
          runbook: "docs/runbooks/critical/{{ $labels.check }}.md"
      - alert: RangeKVUrgent
        expr: max by (job, check) (rangekv_health_check{severity="urgent"}) == 1
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.check }}: the next fault may stop clients or lose data. Run `rangekv ctl status`"
          runbook: "docs/runbooks/urgent/{{ $labels.check }}.md"
      # The check certificate-ending makes a ticket at 30 days. All nodes' certificates tend to end on the same day, so this one pages.
      - alert: RangeKVCertificateEnding
        expr: min by (job, certificate) (rangekv_certificate_expiry_timestamp_seconds) - time() < 7 * 86400
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "A {{ $labels.certificate }} certificate ends in {{ $value | humanizeDuration }}"
          runbook: "docs/runbooks/warning/certificate-ending.md"
      # Also for checks of any severity that come and go.
      - alert: RangeKVWarning
        expr: max by (job, check, severity) (avg_over_time(rangekv_health_check[30m])) > 0.5
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.check }} has failed for most of the last half hour. Run `rangekv ctl status`"
          runbook: "docs/runbooks/{{ $labels.severity }}/{{ $labels.check }}.md"
