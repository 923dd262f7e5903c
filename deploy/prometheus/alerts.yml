# Alerts for rpcnet nodes that Prometheus scrapes as the job "rpcnet". Add this file to its `rule_files`.
# docs/reference/metrics.md explains each metric.
groups:
  - name: rpcnet
    rules:
      - alert: RpcnetNodeDown
        expr: up{job="rpcnet"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus"
      - alert: RpcnetNotWritable
        expr: rpcnet_writable == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is on the side of a partition that may not write"
          description: Too few members are reachable. Look for a broken network link, or for many nodes that ended at once.
      - alert: RpcnetMembersFailed
        expr: delta(rpcnet_members{state="failed"}[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports failed members"
      - alert: RpcnetFalseSuspicions
        expr: increase(rpcnet_false_suspicions_total[1h]) > 12
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports suspicions of live members"
          description: Datagrams are lost, or event loops stall. Compare rpcnet_loop_lag_max_seconds of the nodes.
      - alert: RpcnetCallsFail
        expr: |
          sum by (service, method) (rate(rpcnet_server_calls_total{status=~"INTERNAL|UNKNOWN|UNAVAILABLE|DEADLINE_EXCEEDED|RESOURCE_EXHAUSTED"}[5m]))
            / sum by (service, method) (rate(rpcnet_server_calls_total[5m])) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls of {{ $labels.service }}.{{ $labels.method }} fail"
      - alert: RpcnetCallsShed
        expr: rate(rpcnet_server_calls_shed_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is full and refuses calls"
      - alert: RpcnetLoopLag
        expr: rpcnet_loop_lag_max_seconds > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The event loop of {{ $labels.instance }} was blocked for {{ $value | humanizeDuration }}"
          description: The node's log names the handler.
      - alert: RpcnetNodeAvoided
        expr: max without (reason) (rpcnet_server_avoided) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Callers avoid {{ $labels.instance }} for {{ $labels.method }}"
          description: Other nodes serve its calls. Its log has the errors, and `rpcnet calls` shows handlers that hang.
      - alert: RpcnetTaskRestarted
        expr: increase(rpcnet_task_restarts_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.task }} task of {{ $labels.instance }} has failed"
          description: The node's log has the traceback. Please report it as a bug.
      - alert: RpcnetUnknownKey
        expr: rate(rpcnet_datagrams_dropped_total{reason=~"membership_(unknown_key|forged|foreign_cluster)"}[5m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} receives datagrams that it cannot decrypt: {{ $labels.reason }}"
          description: A node has another secret or belongs to another cluster, or this is an attack.
      - alert: RpcnetCertificateExpires
        expr: rpcnet_certificate_expiry_timestamp_seconds - time() < 14 * 86400 # lower it for short-lived certificates
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: Renew it, or its authority. If the files are new already, the log says why they are refused.
