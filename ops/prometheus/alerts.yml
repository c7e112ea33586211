# Alert rules for Prometheus: add this file to `rule_files`. The jobs must have the names `kvkeep` and `kvkeep-gateway`.
# The jobs that scrape vLLM can have any name.
groups:
  - name: kvkeep
    rules:
      - alert: KvkeepDown
        expr: up{job="kvkeep"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: kvkeepd on {{ $labels.instance }} does not answer
          description: Engines compute all prompts until it is back. See the log of the server.
      - alert: KvkeepDiskFailed
        expr: kvkeep_device_poisoned_total > 0 or kvkeep_nvme_poisoned_total > 0
        labels: { severity: critical }
        annotations:
          summary: kvkeepd on {{ $labels.instance }} does not write to NVMe any more
          description: A flush or a write has failed. Check the disk, then restart the server.
      - alert: KvkeepCorruptCopies
        expr: increase(kvkeep_corrupt_copies_total[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: kvkeepd on {{ $labels.instance }} has found wrong checksums
          description: Check memory and disk (kernel log, SMART). The blocks are not used, and are computed again.
      - alert: KvkeepWriteBehindDropped
        expr: rate(kvkeep_write_behind_dropped_total[10m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: kvkeepd on {{ $labels.instance }} does not write all blocks to NVMe
          description: >-
            The disk is full or slower than the puts, or the write budget is spent. These blocks are lost when DRAM evicts them.
      - alert: KvkeepPutStalls
        expr: rate(kvkeep_put_stalls_total[10m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Puts on {{ $labels.instance }} wait for memory
          description: Increase dram.bytes, or use a faster disk.
      - alert: KvkeepSlowCalls
        expr: rate(kvkeep_slow_calls_total[10m]) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Calls on {{ $labels.instance }} are slow
          description: The log of the server says for what they have waited.
      - alert: KvkeepOverloaded
        expr: rate(kvkeep_throttled_lookups_total[10m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has more clients than it can serve"
          description: The engines compute the prompts of refused lookups. Add processors or another node.
      - alert: KvkeepLateLookups
        expr: rate(kvkeep_late_lookups_total[10m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Lookups on {{ $labels.instance }} come too late for the engines
          description: The engines compute these prompts. Give the server more processor time, or a faster network.
      - alert: KvkeepDeniedCalls
        expr: increase(kvkeep_denied_calls_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: kvkeepd on {{ $labels.instance }} denies calls
          description: A client has no valid token. The log of the server names it.
      - alert: KvkeepReloadFailed
        expr: kvkeep_reload_failures > 0
        labels: { severity: warning }
        annotations:
          summary: A changed tokens file or certificate on {{ $labels.instance }} cannot be used
          description: The old one stays valid. `kvkeep status` has the reason.
      - alert: KvkeepCertificateExpires
        expr: kvkeep_certificate_expires_timestamp_seconds > 0 and kvkeep_certificate_expires_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: The TLS certificate of {{ $labels.instance }} expires within 14 days, or has expired
          description: Then no client and no other node can connect. Replace it as docs/operation/security.md shows. The server needs no restart.
      - alert: KvkeepNoMajority
        expr: kvkeep_has_leader == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Sessions do not work on {{ $labels.instance }}
          description: Most of the voting nodes do not answer. `kvkeep cluster status` says which ones to start.
      - alert: KvkeepNodeLost
        expr: kvkeep_nodes_reachable < max_over_time(kvkeep_nodes_reachable[1h])
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} reaches only {{ $value }} other nodes"
          description: "`kvkeep cluster status` says which node does not answer, and what to do."
      - alert: KvkeepClockWrong
        expr: kvkeep_clock_error_seconds > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The clock of {{ $labels.instance }} differs from that of the voters by {{ $value | humanizeDuration }}
          description: Check the time service of its host. If a majority has a wrong time, sessions expire by it.
      - alert: KvkeepExpiryPostponed
        expr: kvkeep_expiry_postponed_seconds > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The clock of {{ $labels.instance }} has jumped, and sessions will expire by it in {{ $value | humanizeDuration }}
          description: Correct the clock if it is wrong. If the server was only off for long, run `kvkeep node confirm-clock`.
      - alert: KvkeepSessionsShortOfCopies
        expr: sum(kvkeep_sessions_short_of_copies) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} durable sessions have too few copies"
          description: The loss of one more disk can lose them. `kvkeep cluster status` has the reason.
      - alert: KvkeepArchiveFailing
        expr: kvkeep_archive_problems > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot use its archive"
          description: New changes of sessions would not survive the loss of the cluster. `kvkeep archive status` has the reason.
      - alert: KvkeepUploadsLate
        expr: kvkeep_archive_upload_lag_seconds > 600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A session on {{ $labels.instance }} has waited {{ $value | humanizeDuration }} for its upload
          description: >-
            Its changes would not survive the loss of the cluster. Unless `kvkeep archive status` names a problem, raise
            archive.write_bytes_per_s or archive.max_writes.
      - alert: KvkeepFullOfDurableData
        expr: kvkeep_durable_bytes > 0.9 * kvkeep_durable_limit_bytes
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Durable data takes over 90 % of its space on {{ $labels.instance }}
          description: >-
            At 100 %, durable KV cache is refused. Delete sessions, run `kvkeep namespace drop-blocks`, use persistent sessions,
            or add space or an archive.
  - name: kvkeep-gateway
    rules:
      - alert: KvkeepGatewayDown
        expr: up{job="kvkeep-gateway"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The gateway on {{ $labels.instance }} does not answer
          description: Its clients get no replies. See the log of the gateway.
      - alert: KvkeepGatewayNotReady
        expr: kvkeep_gateway_up{component=~"engine|store"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: The gateway on {{ $labels.instance }} cannot reach its {{ $labels.component }}
          description: Requests fail until it is back. The store is the gateway's database, or KVKeep if it has none.
      - alert: KvkeepGatewayWithoutCache
        expr: kvkeep_gateway_up{component="kvkeep"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The gateway on {{ $labels.instance }} cannot reach KVKeep
          description: Histories may be computed again, and deletions of KV cache wait. Check --endpoint and KVKEEP_TOKEN.
      - alert: KvkeepGatewayErrors
        expr: >-
          sum by (instance) (rate(kvkeep_gateway_requests_total{status=~"5.."}[5m]))
          > 0.05 * sum by (instance) (rate(kvkeep_gateway_requests_total[5m]))
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Over 5 % of the requests to the gateway on {{ $labels.instance }} fail
          description: kvkeep_gateway_errors_total and the log of the gateway name the reasons.
      - alert: KvkeepGatewayOverloaded
        expr: rate(kvkeep_gateway_errors_total{code=~"rate_limit_exceeded|too_many_connections"}[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The gateway on {{ $labels.instance }} refuses requests with {{ $labels.code }}
          description: Add a gateway, or raise --max-buffered-bytes or --max-connections.
      - alert: KvkeepGatewayCertificateExpires
        expr: (kvkeep_gateway_certificate_expires_timestamp_seconds > 0) - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: The TLS certificate of the gateway on {{ $labels.instance }} expires within 14 days, or has expired
          description: Replace the files of --tls-cert and --tls-key. The gateway needs no restart.
  - name: kvkeep-engines
    rules:
      - alert: KvkeepEngineWithoutCache
        expr: >-
          kvkeep_engine_without_cache > 0
          or rate(vllm:kvkeep_uncached_requests_total[5m]) > 0
          or rate(vllm:kvkeep_tier_uncached_requests_total[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: vLLM on {{ $labels.instance }} serves without KVKeep
          description: It computes every prompt that its own cache lacks. The lines with "kvkeep:" in its log say why, and what to do.
