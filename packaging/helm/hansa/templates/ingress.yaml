{{- $tunnel := and (eq .Values.role "hub") (regexMatch "^wss?://" .Values.address) -}}
{{- $devices := and (eq .Values.role "gateway") (regexMatch "^https?://[^/]+/?$" .Values.address) -}}
{{- if or $tunnel $devices -}}
{{- $name := .Release.Name -}}
{{- $labels := printf "{app.kubernetes.io/name: hansa, app.kubernetes.io/instance: %q}" $name -}}
{{- $url := urlParse .Values.address -}}
{{- if $tunnel -}}
# The tunnel's endpoint speaks plain HTTP, so it stays inside the cluster.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-tunnel
  labels: {{ $labels }}
spec:
  selector: {{ $labels }}
  ports:
    - {name: tunnel, port: 7480}
{{- end }}
{{- if .Values.ingress.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
  {{- with .Values.ingress.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- with .Values.ingress.className }}
  ingressClassName: {{ . | quote }}
  {{- end }}
  {{- if has $url.scheme (list "wss" "https") }}
  tls:
    - hosts: [{{ $url.hostname | quote }}]
      {{- with .Values.ingress.tlsSecret }}
      secretName: {{ . | quote }}
      {{- end }}
  {{- end }}
  rules:
    - host: {{ $url.hostname | quote }}
      http:
        paths:
          - path: {{ $url.path | default "/" | quote }}
            pathType: Prefix
            backend:
              {{- if $tunnel }}
              service: {name: {{ $name }}-tunnel, port: {name: tunnel}}
              {{- else }}
              service: {name: {{ $name }}, port: {name: devices}}
              {{- end }}
{{- end }}
{{- else if .Values.ingress.enabled -}}
{{- fail "ingress.enabled needs a hub whose address is a URL such as wss://hansa.example.org/hansa, or gateways whose address is a URL without a path, such as https://devices.example.org" -}}
{{- end }}
