# "critical" means that clients cannot write. A cluster is one job, within one Kubernetes namespace if its targets have that label.
# Metrics that all programs have, such as "up", are selected by the job's name: it starts with "raftkv", or is NAMESPACE/raftkv,
# as for pod-monitor.yaml. A wider pattern would take an application such as prod/raftkv-app for a cluster without a leader.
groups:
  - name: raftkv
    rules:
      - alert: RaftkvNoLeader
        # Starts from "up", so that it also fires when no node is left to export a metric.
        # The last hour's metrics cover targets that have disappeared, and jobs with other names.
        expr: |
          count by (job, namespace) (up{job=~"raftkv.*"} or up{job=~".+/raftkv", namespace!=""} or last_over_time(raftkv_has_leader[1h]))
            unless on (job, namespace) raftkv_has_leader == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.job }}{{ with $labels.namespace }} in {{ . }}{{ end }} reports a leader"
          description: Start the nodes that are down. "raftkv doctor" checks the network between the others.

      - alert: RaftkvWritesRefused
        expr: max by (job, namespace, alarm) (raftkv_alarm{alarm=~"cluster_full|digest_tie"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.namespace }} in {{ . }}{{ end }} refuses writes: {{ $labels.alarm }}"
          description: The dashboard and "raftkv doctor" say what to do.

      - alert: RaftkvNodeDown
        expr: (up{job=~"raftkv.*"} or up{job=~".+/raftkv", namespace!=""}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: Start the node. If it runs, Prometheus' page of targets shows the reason.

      - alert: RaftkvNodeNotReady
        expr: raftkv_ready == 0 and on (job, namespace) raftkv_has_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not ready, although the cluster has a leader"
          description: The node's log and /health/ready have the reason.

      - alert: RaftkvNodeBehind
        # Compares with the past, because the nodes are scraped at different moments.
        expr: |
          (raftkv_applied_index and raftkv_ready == 1)
            < on (job, namespace) group_left max by (job, namespace) (raftkv_commit_index offset 1m)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is more than a minute behind the leader"
          description: Check the disk, network and CPU load of the node.

      - alert: RaftkvNodeRestarting
        expr: |
          changes(process_start_time_seconds{job=~"raftkv.*"}[20m]) >= 3
            or changes(process_start_time_seconds{job=~".+/raftkv", namespace!=""}[20m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has started {{ $value }} times in 20 minutes"
          description: Read the log before each start, and check whether the machine ran out of memory.

      - alert: RaftkvFrequentElections
        # A node that waits for its cluster reports term 0.
        expr: max by (job, namespace) (raftkv_term) - max by (job, namespace) (raftkv_term offset 10m > 0) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.namespace }} in {{ . }}{{ end }} has had {{ $value }} elections in 10 minutes"
          description: Check the disks, network and CPU load of the nodes, or raise raft.electionTimeout.

      - alert: RaftkvAlarm
        # The leader raises member_silent about another node. If a node is down, RaftkvNodeDown names that one instead.
        expr: |
          raftkv_alarm{alarm!~"cluster_full|digest_tie"} == 1
            unless (raftkv_alarm{alarm="member_silent"} and on (job, namespace) (
              max_over_time(up{job=~"raftkv.*"}[2m]) or max_over_time(up{job=~".+/raftkv", namespace!=""}[2m])
            ) == 0)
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
          sum by (job, namespace) (
            rate(raftkv_http_requests_total{route!~"/|/health.*|/livez|/readyz|/grpc.health.*|/metrics", status=~"5..|429"}[2m])
              unless rate(raftkv_http_requests_total{status="504", route=~"/v3lockpb.Lock/Lock|/v3electionpb.Election/(Campaign|Observe)|/etcdserverpb.Watch/Watch"}[2m])
          )
            / sum by (job, namespace) (rate(raftkv_http_requests_total{route!~"/|/health.*|/livez|/readyz|/grpc.health.*|/metrics"}[2m])) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.job }}{{ with $labels.namespace }} in {{ . }}{{ end }} fail"
          description: The responses name the cause. Status 429 means that a limit is reached.

      - alert: RaftkvQuotaNearlyFull
        # These metrics have raftkv's namespace as a label. Prometheus renames it to exported_namespace if the target has one too.
        expr: max by (job, namespace, exported_namespace, resource) (raftkv_namespace_usage / raftkv_namespace_quota) > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The namespace {{ or $labels.exported_namespace $labels.namespace }} of {{ $labels.job }} uses
            {{ $value | humanizePercentage }} of its quota of {{ $labels.resource }}
          description: Requests that exceed the quota are refused. Raise it with "raftkv namespace set", or use less.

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
        expr: time() - max by (job, namespace) (max_over_time(raftkv_last_backup_timestamp_seconds[1d])) > 24 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The last backup of {{ $labels.job }}{{ with $labels.namespace }} in {{ . }}{{ end }} is more than a day old, or there is none"
          description: Check the job that saves backups.

      - alert: RaftkvMixedClusters
        expr: count by (job, namespace) (count by (job, namespace, cluster_id) (raftkv_node_info{cluster_id!=""})) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.namespace }} in {{ . }}{{ end }} has nodes of {{ $value }} clusters"
          description: One cluster's leader hides another's outage. Give each its own job. If they should be one cluster, run "raftkv doctor".

      - alert: RaftkvUnmatchedJob
        expr: count by (job, namespace) (raftkv_node_info{job!~"raftkv.*"} unless raftkv_node_info{job=~".+/raftkv", namespace!=""})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The rules do not match the name of the job {{ $labels.job }}, and miss nodes that are down or restart"
          description: Let the job's name start with "raftkv". Name a PodMonitor "raftkv", or set its jobLabel.
