{{- define "kvkeep.gatewayLabels" -}}
{app.kubernetes.io/name: kvkeep-gateway, app.kubernetes.io/instance: {{ quote .Release.Name }}}
{{- end }}

{{- /* An upgrade with --reuse-values has no `gateway`. */}}
{{- $gateway := .Values.gateway | default dict }}
{{- if $gateway.engine }}
{{- if not (and (eq .Values.mode "storage") .Values.tokens $gateway.secret) }}
{{- fail "gateway.engine needs the mode storage, tokens and gateway.secret" }}
{{- end }}
{{- $servers := list }}
{{- range until (int (min 3 .Values.replicas)) }}
{{- $scheme := ternary "https" "http" (ne $.Values.tls "") }}
{{- $servers = append $servers (printf "%s://%s-%d.%s-nodes.%s.svc:7070" $scheme $.Release.Name . $.Release.Name $.Release.Namespace) }}
{{- end }}
{{- $secrets := dict "tokens" .Values.tokens "tls" .Values.tls "gateway" $gateway.files }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-gateway
  labels: {{ include "kvkeep.gatewayLabels" . }}
spec:
  replicas: {{ $gateway.replicas }}
  selector:
    matchLabels: {{ include "kvkeep.gatewayLabels" . }}
  template:
    metadata:
      labels: {{ include "kvkeep.gatewayLabels" . }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      securityContext: {runAsNonRoot: true, runAsUser: 7070, runAsGroup: 7070, fsGroup: 7070, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: gateway
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - kvkeep-gateway
            - --listen=0.0.0.0:8100
            - --tokens-file=/etc/kvkeep/tokens/tokens
            - --endpoint={{ join "," $servers }}
            - {{ print "--engine=" $gateway.engine | quote }}
          args: {{ toJson $gateway.args }}
          envFrom: [{secretRef: {name: {{ quote $gateway.secret }}}}]
          env:
            # Without this key, the pod must not start and store the messages elsewhere.
            - {name: KVKEEP_DATABASE, valueFrom: {secretKeyRef: {name: {{ quote $gateway.secret }}, key: KVKEEP_DATABASE}}}
            {{- if .Values.tls }}
            - {name: KVKEEP_CA, value: /etc/kvkeep/tls/ca.crt}
            {{- end }}
          ports: [{name: http, containerPort: 8100}]
          readinessProbe: {httpGet: {path: /health, port: http}}
          resources: {{ toJson $gateway.resources }}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            {{- range $name, $secret := $secrets }}{{ if $secret }}
            - {name: {{ $name }}, mountPath: /etc/kvkeep/{{ $name }}, readOnly: true}
            {{- end }}{{ end }}
      volumes:
        {{- range $name, $secret := $secrets }}{{ if $secret }}
        - name: {{ $name }}
          secret:
            secretName: {{ quote $secret }}
            defaultMode: 0400
            {{- if eq $name "tls" }}
            items: [{key: ca.crt, path: ca.crt}]
            {{- end }}
        {{- end }}{{ end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-gateway
  labels: {{ include "kvkeep.gatewayLabels" . }}
spec:
  selector: {{ include "kvkeep.gatewayLabels" . }}
  ports: [{name: http, port: 8100, targetPort: http}]
{{- end }}
