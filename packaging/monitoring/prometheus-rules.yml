# Alerting rules for Prometheus. Add this file to `rule_files`, and scrape every node in a job called `folkmoot`.
# docs/cluster/alerts.md has a runbook entry for each alert.

groups:
  - name: folkmoot
    rules:
      # Each node evaluates its built-in alerts and your own rules. This rule passes them on, with the labels `kind` and
      # `severity`. So each threshold is in one place: the node's `alerts_file`.
      - alert: FolkmootAlert
        expr: folkmoot_alerts_firing > 0
        annotations:
          summary: "{{ $labels.kind }} fires on {{ $labels.instance }}. Run `folkmoot alerts` there."
          # Only the built-in alerts have an entry of their own.
          runbook: "docs/cluster/alerts.md#{{ if match `^(\
            no_quorum|voter_lost|not_voting|key_rotated|set_back|partition|not_joined|name_shared|outdated_member|\
            second_cluster|old_key|cloned|lag|diverged|mended|forked|forged|fenced|discarded|storage_failed|\
            rolled_back|writes_waiting|writes_unsent|store_repaired|history_failed|history_damaged|history_short|\
            checkpoint_stale|checkpoint_failed|skewed|clock_behind|conflict_backlog|conflict_critical|conflict_recurring|\
            resolver_failed|vm_unconfirmed|vm_split|vm_stray|vm_crashing|\
            vm_down|service_unavailable|job_failed|job_missed|queue_stuck|task_failed|task_result_lost|\
            embeddings_failed|webhook_failed|token_expiring|limit_near\
            )$` $labels.kind }}{{ $labels.kind }}{{ else }}add-your-own-rules{{ end }}"

      # The other rules cover problems for which a node has no alert.
      - alert: FolkmootNodeDown
        expr: up{job="folkmoot"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          runbook: docs/cluster/alerts.md#folkmootnodedown

      - alert: FolkmootRequestsFail
        expr: |
          sum by (job, instance) (rate(folkmoot_http_requests_total{route=~"/v1/.*", status=~"5.."}[5m]))
            / sum by (job, instance) (rate(folkmoot_http_requests_total{route=~"/v1/.*"}[5m])) > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} fail."
          runbook: docs/cluster/alerts.md#folkmootrequestsfail

      - alert: FolkmootWebhookFails
        expr: sum by (job, instance) (increase(folkmoot_alert_notifications_total{outcome!="delivered"}[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} could not deliver an alert to its webhook."
          runbook: docs/cluster/alerts.md#folkmootwebhookfails
