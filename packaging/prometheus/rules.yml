# Alerts for hubs and nodes. `promtool test rules packaging/prometheus/rules_test.yml` shows when each fires.
# The job names in prometheus.yml begin with "hansa"; see docs/deploy/monitoring.md.
groups:
  - name: hansa
    rules:
      - alert: HansaDown
        expr: up{job=~"hansa.*"} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is unreachable"
          action: Read its log, and start it again. Runs go on from where they stood.

      - alert: HansaNoLeader
        # A standby is healthy, so this compares all hubs of a job. Give each federation's hubs a job of their own.
        expr: max by (job) (hansa_hub_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No hub of {{ $labels.job }} leads the federation"
          action: The hubs wait for their database. Their logs give the reason.

      - alert: HansaRunFailed
        expr: delta(hansa_runs{status="failed"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A run failed at {{ $labels.instance }}"
          action: "The cause and what to do about it: hansa runs"

      - alert: HansaRoundsStall
        expr: hansa_runs{status="running"} > 0 and on (job, instance) increase(hansa_rounds_total[30m]) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A run at {{ $labels.instance }} has completed no round for 30 minutes"
          action: "See whom it waits for: hansa logs RUN"

      - alert: HansaCertificateEnds
        # Certificates are renewed when a third of their lifetime is left, so renewal must have failed.
        expr: hansa_certificate_end_seconds > 0 and hansa_certificate_end_seconds - time() < 86400
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within a day"
          action: Its log gives the reason why it was not renewed.

      - alert: HansaNodesUnready
        # The hub exports this series, so the alert also covers nodes behind a firewall.
        expr: hansa_nodes_unready > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Nodes of {{ $labels.instance }} that are {{ $labels.reason }}: {{ $value }}"
          action: "See which: hansa status. Ask their owners to run hansa doctor, or revoke a retired node."

      - alert: HansaNodeCutOff
        expr: hansa_link_connected == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has had no connection to its hub for 10 minutes"
          action: "On that machine: hansa doctor"

      - alert: HansaSpoolFills
        expr: hansa_spool_bytes > 0.8 * hansa_spool_limit_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The spool of {{ $labels.instance }} is more than 80 % full"
          action: Raise [limits] spool, or run fewer large models at once.

      - alert: HansaRefusals
        expr: sum by (job, instance, reason) (rate(hansa_refusals_total[5m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects more than one request per second: {{ $labels.reason }}"
          action: Its log names the peers.

      - alert: HansaWorkersDie
        expr: increase(hansa_workers_lost_total[15m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "Workers of {{ $labels.instance }} crash repeatedly"
          action: Raise [limits] memory, or look for the killer of processes in the system's log.

      - alert: HansaBackgroundTaskFails
        expr: increase(hansa_background_failures_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The background task {{ $labels.task }} of {{ $labels.instance }} has failed"
          action: "On that machine: hansa doctor"

      - alert: HansaPrivacyNearlySpent
        expr: hansa_privacy_spent_ratio > 0.9
        labels: {severity: warning}
        annotations:
          summary: "Runs on the data '{{ $labels.data }}' of {{ $labels.instance }} have used 90 % of their privacy budget"
          action: The node refuses runs beyond it. Its owner decides on [policy] max_epsilon.

      - alert: HansaApprovalPending
        expr: hansa_approvals_pending > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "A run at {{ $labels.instance }} has awaited approval for an hour"
          action: "On a node: hansa pending. On the hub, hansa runs names the owner to remind."

      - alert: HansaRunFinished
        expr: hansa_run_finished_seconds > 0 and time() - hansa_run_finished_seconds < 900
        labels: {severity: info}
        annotations:
          summary: "A run at {{ $labels.instance }} has {{ $labels.status }}"
          action: "See which: hansa runs"

      - alert: HansaCertificatesExpiring
        expr: hansa_certificates_expiring > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A certificate of kind {{ $labels.kind }} known to {{ $labels.instance }} expires soon"
          action: "See whose: hansa members. Start a node. Have a person run any command, or invite them again."

      - alert: HansaWebhookFails
        expr: hansa_notifications_queued > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has had undelivered notifications for 30 minutes"
          action: Its log gives the reason. Check [notifications] url.

      - alert: HansaGatewayRejectsReports
        expr: >-
          sum by (population) (rate(hansa_gateway_reports_total{outcome="rejected"}[10m]))
          / sum by (population) (rate(hansa_gateway_reports_total[10m])) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Over 10% of the reports of {{ $labels.population }} are rejected"
          action: "See the causes in the run's Fleet section, or in the dashboard."

      - alert: HansaGatewayReportsLate
        expr: >-
          sum by (population) (rate(hansa_gateway_reports_total{outcome="late"}[10m]))
          / sum by (population) (rate(hansa_gateway_reports_total[10m])) > 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Over half of the reports of {{ $labels.population }} are late"
          action: "Raise the plan's deadline, or lower its over_selection."

      - alert: HansaGatewayRejectsTokens
        expr: >-
          sum by (population) (rate(hansa_gateway_check_ins_total{outcome="invalid_token"}[10m]))
          / sum by (population) (rate(hansa_gateway_check_ins_total[10m])) > 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Over half of the check-ins of {{ $labels.population }} have invalid tokens"
          action: "Check that the app's backend and all gateways have the same secret, and correct clocks."

      - alert: HansaGatewayAwaitsHelper
        expr: >-
          sum by (population) (hansa_gateway_reports_pending) > 0
          unless sum by (population) (rate(hansa_gateway_reports_total{outcome="accepted"}[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Reports of {{ $labels.population }} have waited for 15 minutes, and the helper has accepted none"
          action: "Check the helper's node: hansa status"
