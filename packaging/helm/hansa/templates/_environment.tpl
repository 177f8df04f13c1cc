{{/* The environment of both containers: the init container runs `hansa join`, which needs the proxy too. */}}
{{- define "hansa.environment" -}}
{{- with .Values.env }}
env:
  {{- range $key, $value := . }}
  - {name: {{ $key | quote }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}}
  {{- end }}
{{- end }}
{{- with .Values.secret }}
envFrom:
  - secretRef: {name: {{ . | quote }}}
{{- end }}
{{- end -}}
