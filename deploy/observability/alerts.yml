# For the meaning of each alert and what to check, see docs/OPERATIONS.md "Alerts".
groups:
  - name: rangekv
    rules:
      - alert: RangeKVStoreDown
        expr: up{job="rangekv"} == 0
        for: 1m
        labels: {severity: page}
        annotations: {summary: "{{ $labels.instance }} does not answer"}
      - alert: RangeKVRangesWithoutLeader
        expr: max(rangekv_ranges_without_known_leader) > 0
        for: 30s
        labels: {severity: page}
        annotations: {summary: "some keys are not served"}
      - alert: RangeKVUnderReplicated
        expr: max(rangekv_placement_ranges_under_replicated) > 0
        for: 15m
        labels: {severity: page}
        annotations: {summary: "ranges have fewer healthy replicas than they should"}
      - alert: RangeKVBackupOld
        expr: max(rangekv_backup_age_seconds) > 120 and max(rangekv_backup_continuous) == 1 or max(rangekv_backup_age_seconds) > 26 * 3600
        for: 1m
        labels: {severity: page}
        annotations: {summary: "the newest restore point is too old"}
      - alert: RangeKVBackupTrouble
        expr: max(rangekv_backup_trouble) == 1
        for: 10m
        labels: {severity: ticket}
        annotations: {summary: "the continuous backup, or a table's backup or restore, fails"}
      - alert: RangeKVClock
        expr: abs(rangekv_clock_ahead_seconds) > 0.5
        for: 1m
        labels: {severity: ticket}
        annotations: {summary: "the clock of {{ $labels.instance }} differs from the majority's"}
      - alert: RangeKVDiskFull
        expr: rangekv_disk_full == 1
        labels: {severity: page}
        annotations: {summary: "{{ $labels.instance }} takes deletions only: its disk is full"}
      - alert: RangeKVMemoryShort
        expr: rangekv_memory_short == 1 or increase(rangekv_requests_refused_total{reason="memory"}[5m]) > 0
        labels: {severity: page}
        annotations: {summary: "{{ $labels.instance }} refuses requests: its memory is short"}
      - alert: RangeKVDiskFilling
        expr: rangekv_disk_free_bytes / (rangekv_disk_free_bytes + rangekv_disk_used_bytes) < 0.2
        for: 10m
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} has less than a fifth of its disk left"}
      - alert: RangeKVSlowDisk
        expr: histogram_quantile(0.99, rate(rangekv_log_sync_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} takes more than 100 ms to sync its log"}
      - alert: RangeKVSlowStore
        expr: rangekv_store_slow == 1
        for: 1m
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} is much slower than the other stores, and leads no data"}
      - alert: RangeKVWorkerStuck
        expr: rangekv_worker_stuck == 1
        labels: {severity: page}
        annotations: {summary: "{{ $labels.instance }} hangs, most likely in its disk"}
      - alert: RangeKVWritesStopped
        expr: rangekv_rocksdb_writes_stopped == 1 or rangekv_rocksdb_background_errors > 0
        for: 1m
        labels: {severity: page}
        annotations: {summary: "the state engine of {{ $labels.instance }} does not take writes"}
      - alert: RangeKVOldLocks
        expr: rangekv_transactions_old > 0
        for: 1m
        labels: {severity: page}
        annotations: {summary: "a transaction on {{ $labels.instance }} holds keys, and waits for a range that does not answer"}
      - alert: RangeKVHotKeys
        expr: histogram_quantile(0.9, rate(rangekv_transaction_wait_seconds_bucket[5m])) > 0.02 and rate(rangekv_transaction_wait_seconds_sum[5m]) > 1
        for: 5m
        labels: {severity: ticket}
        annotations: {summary: "transactions across ranges wait long for hot keys on {{ $labels.instance }}"}
      - alert: RangeKVElections
        expr: rate(rangekv_leaders_elected_total[10m]) > 0.5
        for: 10m
        labels: {severity: ticket}
        annotations: {summary: "leaders of {{ $labels.instance }} change all the time"}
      - alert: RangeKVLinkDown
        expr: rangekv_stream_up == 0
        for: 5m
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} has no link to store {{ $labels.store }}"}
