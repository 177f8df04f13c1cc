{{/* The settings that follow from the pod's ports and mounts, and from the values. */}}
{{- define "hansa.fixedSettings" -}}
metrics_listen: "0.0.0.0:9464"
log_format: json
{{- if eq .Values.role "hub" }}
hub.listen: "0.0.0.0:7400"
hub.address: {{ .Values.address | quote }}
{{- if regexMatch "^wss?://" .Values.address }}
tunnel.listen: "0.0.0.0:7480"
tunnel.trusted_proxies: {{ toJson .Values.ingress.trustedProxies }}
tunnel.keepalive: {{ toJson .Values.ingress.keepalive }}
{{- end }}
{{- else if eq .Values.role "gateway" }}
gateway.listen: "0.0.0.0:7500"
gateway.token_secret_file: /etc/hansa/tokens/secret
{{- range $key, $value := .Values.gateway.settings }}
gateway.{{ $key }}: {{ toJson $value }}
{{- end }}
{{- else }}
{{- /* A node offers the GPUs of its pod, unless its settings list some. Each start replaces the file that `hansa join` wrote. */}}
{{- $hasGpu := false }}
{{- range $resource, $count := .Values.resources.limits }}
{{- if and (regexMatch "^(nvidia|amd)[.]com/(gpu|mig-)" $resource) (int $count) }}
{{- $hasGpu = true }}
{{- end }}
{{- end }}
{{- if and $hasGpu (not (regexMatch `(?m)^[^#\n]*\bgpus["']?\s*=` .Values.settings)) }}
limits.gpus: [all]
{{- end }}
{{- end }}
{{- end -}}

{{/* The environment of both containers: the init container runs `hansa join`, which needs the proxy too. */}}
{{- define "hansa.environment" -}}
{{- $variables := dict "HANSA_HOME" "/var/lib/hansa/home" -}}
{{- range $setting, $value := include "hansa.fixedSettings" . | fromYaml -}}
{{- $_ := set $variables (printf "HANSA_%s" $setting | replace "." "_" | upper) (toJson $value) -}}
{{- end }}
env:
  {{- range $key, $value := merge $variables (.Values.env | default dict) }}
  - {name: {{ $key | quote }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}}
  {{- end }}
{{- with .Values.secret }}
envFrom:
  - secretRef: {name: {{ . | quote }}}
{{- end }}
{{- end -}}
