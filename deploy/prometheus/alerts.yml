# Alerts for all jobs whose name starts with "raftkv". "critical" means that clients cannot write.
groups:
  - name: raftkv
    rules:
      - alert: RaftkvNoLeader
        # Starts from "up", so that it also fires when no node is left to export a metric.
        expr: count by (job) (up{job=~"raftkv.*"}) unless on (job) raftkv_has_leader == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.job }} reports a leader"
          description: Start the nodes that are down. "raftkv doctor" checks the network between the others.

      - alert: RaftkvWritesRefused
        expr: max by (job, alarm) (raftkv_alarm{alarm=~"cluster_full|digest_tie"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} refuses writes: {{ $labels.alarm }}"
          description: The dashboard and "raftkv doctor" say what to do.

      - alert: RaftkvNodeDown
        expr: up{job=~"raftkv.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: Start the node. If it runs, Prometheus' page of targets shows the reason.

      - alert: RaftkvNodeNotReady
        expr: raftkv_ready == 0 and on (job) raftkv_has_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not ready, although the cluster has a leader"
          description: The node's log and /health/ready have the reason.

      - alert: RaftkvNodeBehind
        # Compares with the past, because the nodes are scraped at different moments.
        expr: |
          (raftkv_applied_index and raftkv_ready == 1)
            < on (job) group_left max by (job) (raftkv_commit_index offset 1m)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is more than a minute behind the leader"
          description: Check the disk, network and CPU load of the node.

      - alert: RaftkvNodeRestarting
        expr: changes(process_start_time_seconds{job=~"raftkv.*"}[20m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has started {{ $value }} times in 20 minutes"
          description: Read the log before each start, and check whether the machine ran out of memory.

      - alert: RaftkvFrequentElections
        # A node that waits for its cluster reports term 0.
        expr: max by (job) (raftkv_term) - max by (job) (raftkv_term offset 10m > 0) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has had {{ $value }} elections in 10 minutes"
          description: Check the disks, network and CPU load of the nodes, or raise raft.electionTimeout.

      - alert: RaftkvAlarm
        # The leader raises member_silent about another node. If a node is down, RaftkvNodeDown names that one instead.
        expr: |
          raftkv_alarm{alarm!~"cluster_full|digest_tie"} == 1
            unless (raftkv_alarm{alarm="member_silent"} and on (job) max_over_time(up{job=~"raftkv.*"}[2m]) == 0)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} raises the alarm {{ $labels.alarm }}"
          description: The dashboard and "raftkv doctor" say what to do.

      - alert: RaftkvLowDiskSpace
        expr: raftkv_disk_free_bytes / raftkv_disk_size_bytes < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the disk of {{ $labels.instance }} is free"
          description: Enlarge the disk, or lower raft.maxSnapshots.

      - alert: RaftkvSlowDisk
        expr: histogram_quantile(0.99, rate(raftkv_log_write_duration_seconds_bucket[2m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Log writes of {{ $labels.instance }} take {{ $value | humanizeDuration }} (99th percentile)"
          description: Use a faster disk, or move other programs from it.

      - alert: RaftkvRequestsFailing
        # A gRPC call that waits for a lock, an election or events counts as 504 at its client's deadline. That is no failure.
        expr: |
          sum by (job) (
            rate(raftkv_http_requests_total{route!~"/|/health.*|/livez|/readyz|/grpc.health.*|/metrics", status=~"5..|429"}[2m])
              unless rate(raftkv_http_requests_total{status="504", route=~"/v3lockpb.Lock/Lock|/v3electionpb.Election/(Campaign|Observe)|/etcdserverpb.Watch/Watch"}[2m])
          )
            / sum by (job) (rate(raftkv_http_requests_total{route!~"/|/health.*|/livez|/readyz|/grpc.health.*|/metrics"}[2m])) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.job }} fail"
          description: The responses name the cause. Status 429 means that a limit is reached.

      - alert: RaftkvBackupFailed
        # The next saved backup ends it. That may come from another node, so a failure counts for seven hours at most.
        expr: time() - (raftkv_failed_backup_timestamp_seconds > 0) < 7 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The last backup from {{ $labels.instance }} has failed"
          description: The log of the job that runs "raftkv snapshot rotate" has the reason.

      - alert: RaftkvNoBackup
        # A node forgets the time when it restarts, so this looks at the whole day.
        expr: time() - max by (job) (max_over_time(raftkv_last_backup_timestamp_seconds[1d])) > 24 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The last backup of {{ $labels.job }} is more than a day old, or there is none"
          description: Check the job that saves backups.
