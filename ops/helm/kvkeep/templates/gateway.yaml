{{- define "kvkeep.gatewayLabels" -}}
{app.kubernetes.io/name: kvkeep-gateway, app.kubernetes.io/instance: {{ quote .Release.Name }}}
{{- end }}

{{- /* An upgrade with --reuse-values has no `gateway`. */}}
{{- $gateway := .Values.gateway | default dict }}
{{- /* A misspelt `tls` would leave the gateways without encryption, and a misspelt `engine` would leave them out. */}}
{{- $kinds := dict "engine" "string" "secret" "string" "files" "string" "tls" "string" "service" "map" "metricsFrom" "slice"
      "args" "slice" "resources" "map" "annotations" "map" "nodeSelector" "map" "tolerations" "slice" }}
{{- range $name, $value := omit $gateway "replicas" "shutdownTimeoutSeconds" }}
  {{- $kind := get $kinds $name }}
  {{- if not $kind }}{{ fail (printf "gateway.%s is unknown: `helm show values` lists the names" $name) }}{{ end }}
  {{- if and $value (not (kindIs $kind $value)) }}
    {{- fail (printf "gateway.%s must be a %s, and it is %s" $name (replace "slice" "list" $kind) (toJson $value)) }}
  {{- end }}
{{- end }}
{{- if $gateway.engine }}
{{- if not (and (eq .Values.mode "storage") .Values.tokens $gateway.secret) }}
{{- fail "gateway.engine needs the mode storage, tokens and gateway.secret" }}
{{- end }}
{{- range $gateway.args }}
  {{- if hasPrefix "--shutdown-timeout" . }}
    {{- fail "gateway.args: set gateway.shutdownTimeoutSeconds instead of --shutdown-timeout, so that the pod's grace period follows it" }}
  {{- end }}
{{- end }}
{{- /* 0 is a value, too. Without one, the flag is left out, since the image can be of a release that lacks it. */}}
{{- $hasTimeout := not (or (kindIs "invalid" $gateway.shutdownTimeoutSeconds) (eq (toString $gateway.shutdownTimeoutSeconds) "")) }}
{{- $timeout := ternary (int64 $gateway.shutdownTimeoutSeconds) 20 $hasTimeout }}
{{- $service := $gateway.service | default dict }}
{{- $port := ternary "http" "https" (empty $gateway.tls) }}
{{- $servers := list }}
{{- range until (int (min 3 .Values.replicas)) }}
{{- $scheme := ternary "https" "http" (ne $.Values.tls "") }}
{{- $servers = append $servers (printf "%s://%s-%d.%s-nodes.%s.svc:7070" $scheme $.Release.Name . $.Release.Name $.Release.Namespace) }}
{{- end }}
{{- $secrets := dict "tokens" .Values.tokens "tls" .Values.tls "gateway" $gateway.files "gateway-tls" $gateway.tls }}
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
      annotations: {{ merge dict ($gateway.annotations | default dict) (dict "prometheus.io/scrape" "true" "prometheus.io/port" "8101") | toJson }}
    spec:
      # Besides the running requests, it covers the pause before the stop, and the last saves and deletions of KV cache.
      terminationGracePeriodSeconds: {{ add $timeout 30 }}
      nodeSelector: {{ toJson ($gateway.nodeSelector | default dict) }}
      tolerations: {{ toJson ($gateway.tolerations | default list) }}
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
            - --metrics-listen=0.0.0.0:8101
            {{- if $gateway.tls }}
            - --tls-cert=/etc/kvkeep/gateway-tls/tls.crt
            - --tls-key=/etc/kvkeep/gateway-tls/tls.key
            {{- end }}
            {{- if $hasTimeout }}
            - --shutdown-timeout={{ $timeout }}
            {{- end }}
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
          ports: [{name: {{ $port }}, containerPort: 8100}, {name: metrics, containerPort: 8101}]
          # It upgrades its tables before it answers.
          startupProbe: {httpGet: {path: /health, port: metrics}, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 1800}
          readinessProbe: {httpGet: {path: /ready, port: metrics}, periodSeconds: 5, timeoutSeconds: 10}
          # A restart would not bring back an engine or a database.
          livenessProbe: {httpGet: {path: /health, port: metrics}, periodSeconds: 10, timeoutSeconds: 10, failureThreshold: 6}
          {{- if semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version }}
          # New connections arrive until all hosts have removed the pod from the Service.
          lifecycle: {preStop: {sleep: {seconds: 5}}}
          {{- end }}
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
  annotations: {{ toJson ($service.annotations | default dict) }}
spec:
  type: {{ $service.type | default "ClusterIP" | quote }}
  selector: {{ include "kvkeep.gatewayLabels" . }}
  ports: [{name: {{ $port }}, port: 8100, targetPort: {{ $port }}}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-gateway
  labels: {{ include "kvkeep.gatewayLabels" . }}
spec:
  maxUnavailable: 1
  {{- if semverCompare ">=1.27-0" .Capabilities.KubeVersion.Version }}
  # While the engine is down, no gateway is ready, which must not block the drain of a host.
  unhealthyPodEvictionPolicy: AlwaysAllow
  {{- end }}
  selector:
    matchLabels: {{ include "kvkeep.gatewayLabels" . }}
{{- if $gateway.metricsFrom }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-gateway
  labels: {{ include "kvkeep.gatewayLabels" . }}
spec:
  podSelector:
    matchLabels: {{ include "kvkeep.gatewayLabels" . }}
  ingress:
    - {ports: [{port: 8100}]}
    - {ports: [{port: 8101}], from: {{ toJson $gateway.metricsFrom }}}
{{- end }}
{{- end }}
