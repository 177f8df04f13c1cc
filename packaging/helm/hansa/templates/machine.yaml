{{- $hub := eq .Values.role "hub" -}}
{{- $gateway := eq .Values.role "gateway" -}}
{{- $file := ternary "hub.toml" "node.toml" $hub -}}
{{- $name := .Release.Name -}}
{{- $labels := printf "{app.kubernetes.io/name: hansa, app.kubernetes.io/instance: %q}" $name -}}
{{- $home := "/var/lib/hansa/home" -}}
{{- /* The first group keeps TOML's strings, in which a # starts no comment. */ -}}
{{- $withoutComments := regexReplaceAll `("(?:[^"\\\n]|\\.)*"|'[^'\n]*')|#.*` .Values.settings "${1}" -}}
{{- if regexMatch "://[^/@\\s]*:[^/@\\s]*@|[?&]password=" $withoutComments -}}
{{- fail "settings contains a password, which anyone who can read the ConfigMap would see; put it into a secret as PGPASSWORD, and set `secret` to its name" -}}
{{- end -}}
{{- if and $gateway (not .Values.gateway.tokenSecret) -}}
{{- fail "all gateways must verify admission tokens with the same secret; set gateway.tokenSecret to a Secret that has it under the key `secret`" -}}
{{- end -}}
{{- range $key, $value := .Values.env -}}
{{- if regexMatch "^([^/@\\s]*//)?[^/@\\s]*:[^/@\\s]*@" (toString $value) -}}
{{- fail (printf "env.%s contains a password, which anyone who can read the pod would see; put the variable into the Secret named by `secret`" $key) -}}
{{- end -}}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
data:
  {{ $file }}: {{ .Values.settings | default "" | quote }}
---
{{- if or $hub $gateway }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  type: {{ .Values.service }}
  selector: {{ $labels }}
  ports:
    {{- if $hub }}
    - {name: hansa, port: 7400}
    {{- else }}
    - {name: devices, port: 7500}
    {{- end }}
---
{{- end }}
# Health and metrics have neither TLS nor authentication, so they stay inside the cluster.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}{{ if or $hub $gateway }}-health{{ end }}
  labels: {{ $labels }}
spec:
  clusterIP: None
  selector: {{ $labels }}
  ports:
    - {name: health, port: 9464}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  serviceName: {{ $name }}
  {{- if $gateway }}
  replicas: {{ .Values.gateway.replicas }} # each has its own home and identity
  podManagementPolicy: Parallel
  {{- else }}
  replicas: 1 # only one process may use a home
  {{- end }}
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
      annotations:
        checksum/settings: {{ toJson .Values | sha256sum }} # restart the pod when the settings change
    spec:
      automountServiceAccountToken: false
      {{- with .Values.serviceAccount }}
      serviceAccountName: {{ . | quote }}
      {{- end }}
      {{- with .Values.runtimeClass }}
      runtimeClassName: {{ . | quote }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{ toJson . }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{ toJson . }}
      {{- end }}
      terminationGracePeriodSeconds: 60 # longer than the drain timeout
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch # keep keys readable by their owner only
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: home
          image: {{ .Values.image }}
          securityContext: &closed
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          {{- include "hansa.environment" . | trim | nindent 10 }}
          command:
            - sh
            - -euc
            - |
              umask 077
              mkdir -p {{ $home }}
              rm -f {{ $home }}/{{ $file }}
              cat /etc/hansa/settings/{{ $file }} >{{ $home }}/{{ $file }}
              # The next pod replaces this copy, so an upgrade must not count on what it writes there.
              chmod u-w {{ $home }}/{{ $file }}
              {{- if $gateway }}
              [ -e {{ $home }}/identity ] || hansa join "/etc/hansa/invitation/token-${HOSTNAME##*-}" --home {{ $home }}
              {{- else if not $hub }}
              [ -e {{ $home }}/identity ] || hansa join /etc/hansa/invitation/token --home {{ $home }}
              {{- end }}
          volumeMounts:
            - {name: home, mountPath: /var/lib/hansa}
            - {name: settings, mountPath: /etc/hansa/settings, readOnly: true}
            {{- if not $hub }}
            - {name: invitation, mountPath: /etc/hansa/invitation, readOnly: true}
            {{- end }}
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: {{ .Values.role }}
          image: {{ .Values.image }}
          securityContext: *closed
          {{- include "hansa.environment" . | trim | nindent 10 }}
          {{- if $hub }}
          args: [hub, --home, {{ $home }}, --federation, {{ .Values.federation | quote }}, --operator, {{ .Values.operator | quote }}]
          ports:
            - {name: hansa, containerPort: 7400}
            - {name: health, containerPort: 9464}
          {{- else }}
          args: [{{ .Values.role }}, --home, {{ $home }}]
          ports:
            {{- if $gateway }}
            - {name: devices, containerPort: 7500}
            {{- end }}
            - {name: health, containerPort: 9464}
          {{- end }}
          startupProbe: # a start may migrate the database, so it gets half an hour
            httpGet: {path: /healthz, port: health}
            periodSeconds: 5
            failureThreshold: 360
          livenessProbe:
            httpGet: {path: /healthz, port: health}
            timeoutSeconds: 5
          readinessProbe:
            {{- if $gateway }}
            httpGet: {path: /healthz, port: devices} # not /readyz, so that an offline hub does not cut the devices off
            {{- else }}
            httpGet: {path: /readyz, port: health}
            {{- end }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: home, mountPath: /var/lib/hansa}
            - {name: tmp, mountPath: /tmp}
            {{- if eq .Values.role "node" }}
            - {name: shm, mountPath: /dev/shm}
            {{- end }}
            {{- if $gateway }}
            - {name: tokens, mountPath: /etc/hansa/tokens, readOnly: true}
            {{- end }}
            {{- if .Values.data }}
            - {name: data, mountPath: /data, readOnly: true}
            {{- end }}
      volumes:
        - name: settings
          configMap: {name: {{ $name }}}
        - name: tmp
          emptyDir: {sizeLimit: 64Mi}
        {{- if eq .Values.role "node" }}
        - name: shm
          emptyDir: {medium: Memory, sizeLimit: {{ .Values.sharedMemory | default "2Gi" | quote }}}
        {{- end }}
        {{- if not $hub }}
        - name: invitation
          secret: {secretName: {{ .Values.invitation }}, defaultMode: 0440, optional: true} # used at the first start only
        {{- end }}
        {{- if $gateway }}
        - name: tokens
          secret: {secretName: {{ .Values.gateway.tokenSecret | quote }}, defaultMode: 0440}
        {{- end }}
        {{- if .Values.data }}
        - name: data
          persistentVolumeClaim: {claimName: {{ .Values.data }}, readOnly: true}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: home
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: {{ .Values.storage }}}
