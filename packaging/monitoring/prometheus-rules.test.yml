# Run these tests with `promtool test rules prometheus-rules.test.yml`. In each test, the node `oak` has the problem,
# and the node `elm` is close to it.

rule_files:
  - prometheus-rules.yml

tests:
  - name: an alert of a node is passed on with its kind and its severity, until it is resolved
    interval: 1m
    input_series:
      - series: folkmoot_alerts_firing{job="folkmoot", instance="oak", kind="no_quorum", severity="critical"}
        values: 0 0 1 1 0
      - series: folkmoot_alerts_firing{job="folkmoot", instance="elm", kind="no_quorum", severity="critical"}
        values: 0x4
    alert_rule_test:
      - { eval_time: 1m, alertname: FolkmootAlert, exp_alerts: [] }
      - eval_time: 2m
        alertname: FolkmootAlert
        exp_alerts:
          - exp_labels: { job: folkmoot, instance: oak, kind: no_quorum, severity: critical }
            exp_annotations:
              summary: no_quorum fires on oak. Run `folkmoot alerts` there.
              runbook: docs/cluster/alerts.md#no_quorum
      - { eval_time: 4m, alertname: FolkmootAlert, exp_alerts: [] }

  - name: an alert of your own rule links to a section that exists
    interval: 1m
    input_series:
      - series: folkmoot_alerts_firing{job="folkmoot", instance="oak", kind="lag_of_jobs", severity="warning"}
        values: 1x1
    alert_rule_test:
      - eval_time: 1m
        alertname: FolkmootAlert
        exp_alerts:
          - exp_labels: { job: folkmoot, instance: oak, kind: lag_of_jobs, severity: warning }
            exp_annotations:
              summary: lag_of_jobs fires on oak. Run `folkmoot alerts` there.
              runbook: docs/cluster/alerts.md#add-your-own-rules

  - name: a node is down, but one failed scrape does not count
    interval: 1m
    input_series:
      - series: up{job="folkmoot", instance="oak"}
        values: 1 0 0 1
      - series: up{job="folkmoot", instance="elm"}
        values: 1 1 0 1
      - series: up{job="other", instance="ash"}
        values: 0x3
    alert_rule_test:
      - eval_time: 2m
        alertname: FolkmootNodeDown
        exp_alerts:
          - exp_labels: { job: folkmoot, instance: oak, severity: critical }
            exp_annotations:
              summary: Prometheus cannot scrape oak.
              runbook: docs/cluster/alerts.md#folkmootnodedown
      - { eval_time: 3m, alertname: FolkmootNodeDown, exp_alerts: [] }

  - name: failing requests fire, but failing health checks and errors of clients do not
    interval: 1m
    input_series:
      - series: folkmoot_http_requests_total{job="folkmoot", instance="oak", route="/v1/batch", status="200"}
        values: 0+90x20
      - series: folkmoot_http_requests_total{job="folkmoot", instance="oak", route="/v1/batch", status="507"}
        values: 0+10x20
      - series: folkmoot_http_requests_total{job="folkmoot", instance="elm", route="/v1/batch", status="404"}
        values: 0+96x20
      - series: folkmoot_http_requests_total{job="folkmoot", instance="elm", route="/v1/batch", status="503"}
        values: 0+4x20
      - series: folkmoot_http_requests_total{job="folkmoot", instance="elm", route="/readyz", status="503"}
        values: 0+60x20
    alert_rule_test:
      - { eval_time: 9m, alertname: FolkmootRequestsFail, exp_alerts: [] }
      - eval_time: 15m
        alertname: FolkmootRequestsFail
        exp_alerts:
          - exp_labels: { job: folkmoot, instance: oak, severity: warning }
            exp_annotations:
              summary: 10% of the requests to oak fail.
              runbook: docs/cluster/alerts.md#folkmootrequestsfail

  - name: a lost notification fires
    interval: 1m
    input_series:
      - series: folkmoot_alert_notifications_total{job="folkmoot", instance="oak", outcome="failed"}
        values: 0 0 1x30
      - series: folkmoot_alert_notifications_total{job="folkmoot", instance="elm", outcome="delivered"}
        values: 0+1x30
    alert_rule_test:
      - eval_time: 3m
        alertname: FolkmootWebhookFails
        exp_alerts:
          - exp_labels: { job: folkmoot, instance: oak, severity: warning }
            exp_annotations:
              summary: oak could not deliver an alert to its webhook.
              runbook: docs/cluster/alerts.md#folkmootwebhookfails
      - { eval_time: 20m, alertname: FolkmootWebhookFails, exp_alerts: [] }
