{{/* The policy and limits that `hansa gateway` writes for a new home, each unless `settings` has that table. */}}
{{- define "hansa.gatewayDefaults" -}}
{{- if not (regexMatch "(?m)^\\s*\\[*policy\\b" .Values.settings) }}
[policy]
defaults = "0.4"
approval = "automatic"
submitters = ["*"]
data = ["*"]
protocols = ["fleet", "fleet_statistics"]
learners = ["*"]
allowed_models = ["hf:*", "sha256:*"]
aggregators = ["*"]
max_rounds = 0
max_deadline = 86400.0
{{- end }}
{{- if not (regexMatch "(?m)^\\s*\\[*limits\\b" .Values.settings) }}
[limits]
max_concurrent_runs = 4
max_run_time = "90d"
max_cpu_time = "90d"
{{- end }}
{{- end -}}
