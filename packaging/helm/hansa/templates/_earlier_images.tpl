{{/* The settings file for values that pin an image before 0.5, which reads no settings from variables. */}}
{{- define "hansa.settingsOfEarlierImages" -}}
{{- range $setting, $value := include "hansa.fixedSettings" . | fromYaml }}
{{ trimPrefix "hub." $setting }} = {{ toJson $value }}
{{- end }}
{{ .Values.settings }}
{{- if eq .Values.role "gateway" }}
{{- if not (regexMatch "(?m)^\\s*\\[*policy\\b" .Values.settings) }}
[policy]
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
{{- end }}
{{- end -}}
