# For each alert, a series that must make it fire, and one that must not.
rule_files: [rules.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'hansa_hub_leader{job="hansa-outage", instance="a"}', values: "1x5 0x10"}
      - {series: 'hansa_hub_leader{job="hansa-outage", instance="b"}', values: "0x16"}
      - {series: 'hansa_hub_leader{job="hansa-failover", instance="a"}', values: "1x5 0x10"}
      - {series: 'hansa_hub_leader{job="hansa-failover", instance="b"}', values: "0x5 1x10"}
    alert_rule_test:
      - {alertname: HansaNoLeader, eval_time: 5m, exp_alerts: []}
      - alertname: HansaNoLeader
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: critical, job: hansa-outage}
            exp_annotations:
              summary: No hub of hansa-outage leads the federation
              action: The hubs wait for their database. Their logs give the reason.

  - interval: 1m
    input_series:
      - {series: 'up{job="hansa-hub", instance="away"}', values: "1 0x30"}
      - {series: 'up{job="hansa-hub", instance="back"}', values: "1 0 0 1x30"}
      - {series: 'up{job="other", instance="away"}', values: "0x30"}
      - {series: 'hansa_runs{status="failed", job="hansa-hub", instance="away"}', values: "3x20 4x20"}
      - {series: 'hansa_runs{status="failed", job="hansa-hub", instance="back"}', values: "3x40"}
      - {series: 'hansa_runs{status="completed", job="hansa-hub", instance="back"}', values: "3x20 4x20"}
    alert_rule_test:
      - alertname: HansaDown
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: critical, job: hansa-hub, instance: away}
            exp_annotations:
              summary: away is unreachable
              action: Read its log, and start it again. Runs go on from where they stood.
      - {alertname: HansaRunFailed, eval_time: 19m, exp_alerts: []}
      - alertname: HansaRunFailed
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: hansa-hub, instance: away, status: failed}
            exp_annotations:
              summary: A run failed at away
              action: "The cause and what to do about it: hansa runs"

  - interval: 1m
    input_series:
      - {series: 'hansa_runs{status="running", instance="stuck"}', values: "1x60"}
      - {series: 'hansa_rounds_total{instance="stuck"}', values: "7x60"}
      - {series: 'hansa_runs{status="running", instance="slow"}', values: "1x60"}
      - {series: 'hansa_rounds_total{instance="slow"}', values: "7x20 8x20 9x20"}
      - {series: 'hansa_runs{status="running", instance="idle"}', values: "0x60"}
      - {series: 'hansa_rounds_total{instance="idle"}', values: "7x60"}
      - {series: 'hansa_link_connected{instance="cut"}', values: "1x20 0x40"}
      - {series: 'hansa_link_connected{instance="short"}', values: "1x20 0x5 1x40"}
      - {series: 'hansa_workers_lost_total{instance="weak"}', values: "0+1x60"}
      - {series: 'hansa_workers_lost_total{instance="well"}', values: "0x30 1x30"}
      - {series: 'hansa_background_failures_total{instance="hub", task="object-store"}', values: "0x30 1x30"}
      - {series: 'hansa_background_failures_total{instance="hub", task="cleanup"}', values: "3x60"}
    alert_rule_test:
      - alertname: HansaBackgroundTaskFails
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, instance: hub, task: object-store}
            exp_annotations:
              summary: The background task object-store of hub has failed
              action: "On that machine: hansa doctor"
      - alertname: HansaRoundsStall
        eval_time: 50m
        exp_alerts:
          - exp_labels: {severity: warning, instance: stuck, status: running}
            exp_annotations:
              summary: A run at stuck has completed no round for 30 minutes
              action: "See whom it waits for: hansa logs RUN"
      - alertname: HansaNodeCutOff
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: warning, instance: cut}
            exp_annotations:
              summary: cut has had no connection to its hub for 10 minutes
              action: "On that machine: hansa doctor"
      - alertname: HansaWorkersDie
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, instance: weak}
            exp_annotations:
              summary: Workers of weak crash repeatedly
              action: Raise [limits] memory, or look for the killer of processes in the system's log.

  - interval: 1m
    input_series:
      # The test's clock begins at 0.
      - {series: 'hansa_certificate_end_seconds{instance="old"}', values: "80000x20"}
      - {series: 'hansa_certificate_end_seconds{instance="fresh"}', values: "600000x20"}
      - {series: 'hansa_certificate_end_seconds{instance="unborn"}', values: "0x20"}
      - {series: 'hansa_spool_bytes{instance="full"}', values: "81x20"}
      - {series: 'hansa_spool_limit_bytes{instance="full"}', values: "100x20"}
      - {series: 'hansa_spool_bytes{instance="roomy"}', values: "79x20"}
      - {series: 'hansa_spool_limit_bytes{instance="roomy"}', values: "100x20"}
      - {series: 'hansa_refusals_total{instance="busy", reason="revoked"}', values: "0+120x20"}
      - {series: 'hansa_refusals_total{instance="calm", reason="revoked"}', values: "0+30x20"}
      - {series: 'hansa_privacy_spent_ratio{instance="a", data="hearts"}', values: "0.95x20"}
      - {series: 'hansa_privacy_spent_ratio{instance="a", data="lungs"}', values: "0.5x20"}
    alert_rule_test:
      - alertname: HansaCertificateEnds
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, instance: old}
            exp_annotations:
              summary: The certificate of old expires within a day
              action: Its log gives the reason why it was not renewed.
      - alertname: HansaSpoolFills
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, instance: full}
            exp_annotations:
              summary: The spool of full is more than 80 % full
              action: Raise [limits] spool, or run fewer large models at once.
      - alertname: HansaRefusals
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, instance: busy, reason: revoked}
            exp_annotations:
              summary: "busy rejects more than one request per second: revoked"
              action: Its log names the peers.
      - alertname: HansaPrivacyNearlySpent
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, data: hearts}
            exp_annotations:
              summary: Runs on the data 'hearts' of a have used 90 % of their privacy budget
              action: The node refuses runs beyond it. Its owner decides on [policy] max_epsilon.

  - interval: 1m
    input_series:
      - {series: 'hansa_approvals_pending{instance="forgotten"}', values: "1x90"}
      - {series: 'hansa_approvals_pending{instance="prompt"}', values: "1x30 0x60"}
      - {series: 'hansa_run_finished_seconds{instance="a", status="completed"}', values: "0x59 3600x30"}
      - {series: 'hansa_run_finished_seconds{instance="a", status="failed"}', values: "60x90"}
      - {series: 'hansa_run_finished_seconds{instance="a", status="stopped"}', values: "0x90"}
      - {series: 'hansa_certificates_expiring{instance="a", kind="person"}', values: "2x90"}
      - {series: 'hansa_certificates_expiring{instance="a", kind="node"}', values: "0x90"}
      - {series: 'hansa_notifications_queued{instance="stuck"}', values: "3x90"}
      - {series: 'hansa_notifications_queued{instance="retried"}', values: "0x60 1x10 0x20"}
    alert_rule_test:
      - alertname: HansaApprovalPending
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, instance: forgotten}
            exp_annotations:
              summary: A run at forgotten has awaited approval for an hour
              action: "On a node: hansa pending. On the hub, hansa runs names the owner to remind."
      - alertname: HansaRunFinished
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: info, instance: a, status: completed}
            exp_annotations:
              summary: A run at a has completed
              action: "See which: hansa runs"
      - alertname: HansaCertificatesExpiring
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, kind: person}
            exp_annotations:
              summary: A certificate of kind person known to a expires soon
              action: "See whose: hansa members. Start a node. Have a person run any command, or invite them again."
      - alertname: HansaWebhookFails
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, instance: stuck}
            exp_annotations:
              summary: stuck has had undelivered notifications for 30 minutes
              action: Its log gives the reason. Check [notifications] url.

  - interval: 1m
    input_series:
      - {series: 'hansa_gateway_reports_total{population="phones", outcome="rejected"}', values: "0+60x40"}
      - {series: 'hansa_gateway_reports_total{population="phones", outcome="accepted"}', values: "0+40x40"}
      - {series: 'hansa_gateway_reports_total{population="sensors", outcome="rejected"}', values: "0+5x40"}
      - {series: 'hansa_gateway_reports_total{population="sensors", outcome="accepted"}', values: "0+95x40"}
    alert_rule_test:
      - {alertname: HansaGatewayRejectsReports, eval_time: 10m, exp_alerts: []}
      - alertname: HansaGatewayRejectsReports
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, population: phones}
            exp_annotations:
              summary: "Over 10% of the reports of phones are rejected"
              action: "See the causes in the run's Fleet section, or in the dashboard."

  - interval: 1m
    input_series:
      - {series: 'hansa_gateway_reports_total{population="phones", outcome="late"}', values: "0+60x40"}
      - {series: 'hansa_gateway_reports_total{population="phones", outcome="accepted"}', values: "0+40x40"}
      - {series: 'hansa_gateway_reports_total{population="sensors", outcome="late"}', values: "0+5x40"}
      - {series: 'hansa_gateway_reports_total{population="sensors", outcome="accepted"}', values: "0+95x40"}
    alert_rule_test:
      - {alertname: HansaGatewayReportsLate, eval_time: 10m, exp_alerts: []}
      - alertname: HansaGatewayReportsLate
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, population: phones}
            exp_annotations:
              summary: "Over half of the reports of phones are late"
              action: "Raise the plan's deadline, or lower its over_selection."

  - interval: 1m
    input_series:
      - {series: 'hansa_gateway_check_ins_total{population="phones", outcome="invalid_token"}', values: "0+60x40"}
      - {series: 'hansa_gateway_check_ins_total{population="phones", outcome="task"}', values: "0+40x40"}
      - {series: 'hansa_gateway_check_ins_total{population="sensors", outcome="invalid_token"}', values: "0+5x40"}
      - {series: 'hansa_gateway_check_ins_total{population="sensors", outcome="task"}', values: "0+95x40"}
    alert_rule_test:
      - {alertname: HansaGatewayRejectsTokens, eval_time: 10m, exp_alerts: []}
      - alertname: HansaGatewayRejectsTokens
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, population: phones}
            exp_annotations:
              summary: "Over half of the check-ins of phones have invalid tokens"
              action: "Check that the app's backend and all gateways have the same secret, and correct clocks."

  - interval: 1m
    input_series:
      - {series: 'hansa_gateway_reports_pending{population="phones"}', values: "3x40"}
      - {series: 'hansa_gateway_reports_total{population="phones", outcome="accepted"}', values: "9x40"}
      - {series: 'hansa_gateway_reports_pending{population="sensors"}', values: "3x40"}
      - {series: 'hansa_gateway_reports_total{population="sensors", outcome="accepted"}', values: "0+9x40"}
    alert_rule_test:
      - {alertname: HansaGatewayAwaitsHelper, eval_time: 10m, exp_alerts: []}
      - alertname: HansaGatewayAwaitsHelper
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, population: phones}
            exp_annotations:
              summary: "Reports of phones have waited for 15 minutes, and the helper has accepted none"
              action: "Check the helper's node: hansa status"

  - interval: 1m
    input_series:
      - {series: 'hansa_nodes_unready{reason="offline", instance="hub"}', values: "0 2x30"}
      - {series: 'hansa_nodes_unready{reason="unhealthy", instance="hub"}', values: "0 1x30"}
      - {series: 'hansa_nodes_unready{reason="offline", instance="restarted"}', values: "0x5 9 9 0x30"}
    alert_rule_test:
      - alertname: HansaNodesUnready
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, instance: hub, reason: offline}
            exp_annotations:
              summary: "Nodes of hub that are offline: 2"
              action: "See which: hansa status. Ask their owners to run hansa doctor, or revoke a retired node."
          - exp_labels: {severity: warning, instance: hub, reason: unhealthy}
            exp_annotations:
              summary: "Nodes of hub that are unhealthy: 1"
              action: "See which: hansa status. Ask their owners to run hansa doctor, or revoke a retired node."
