{{- define "kvkeep.labels" -}}
app.kubernetes.io/name: kvkeep
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- /* Whether other hosts can connect to the ports for clients and metrics. */}}
{{- define "kvkeep.open" -}}
{{- if or .Values.tokens .Values.insecure }}true{{ end }}
{{- end }}

{{- /* The pod of both modes. */}}
{{- define "kvkeep.pod" -}}
{{- $storage := eq .Values.mode "storage" }}
{{- $open := include "kvkeep.open" . }}
{{- $rdma := .Values.rdma | default dict }}
metadata:
  labels: {{- include "kvkeep.labels" . | nindent 4 }}
    {{- with .Values.labels }}{{ toYaml . | nindent 4 }}{{ end }}
  annotations:
    kvkeep/config: {{ sha256sum .Values.config }}
    {{- if $open }}
    prometheus.io/scrape: "true"
    prometheus.io/port: "7072"
    prometheus.io/scheme: {{ ternary "https" "http" (ne .Values.tls "") }}
    {{- end }}
    {{- with .Values.annotations }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  # The server stops within shutdown.timeout_ms.
  terminationGracePeriodSeconds: {{ add (include "kvkeep.shutdownSeconds" .) 5 }}
  {{- with include "kvkeep.account" . }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  # Clouds mount a token of their own for the service account.
  automountServiceAccountToken: false
  # The variables of a Service called `kvkeep` would look like settings of the server.
  enableServiceLinks: false
  {{- if .Values.hostNetwork }}
  hostNetwork: true
  dnsPolicy: ClusterFirstWithHostNet
  {{- end }}
  {{- with .Values.imagePullSecrets }}
  imagePullSecrets: {{- toYaml . | nindent 4 }}
  {{- end }}
  securityContext:
    {{- if $storage }}
    runAsNonRoot: {{ not .Values.runAsRoot }}
    runAsUser: {{ ternary 7070 0 (not .Values.runAsRoot) }}
    runAsGroup: 7070
    fsGroup: 7070
    fsGroupChangePolicy: OnRootMismatch
    {{- else }}
    # Kubernetes creates the folders of the host for root.
    runAsUser: 0
    runAsGroup: 0
    {{- end }}
    seccompProfile:
      type: {{ ternary "Unconfined" "RuntimeDefault" .Values.ioUring }}
  containers:
    - name: kvkeepd
      image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      env:
        - name: KVKEEP_DATA_DIR
          value: /var/lib/kvkeep/data
        - name: KVKEEP_DRAM_BYTES
          value: {{ .Values.dramGiB }}GiB
        - name: KVKEEP_NVME_BYTES
          value: {{ .Values.nvmeGiB }}GiB
        - name: KVKEEP_NODE_NAME
          valueFrom: {fieldRef: {fieldPath: {{ ternary "metadata.name" "spec.nodeName" $storage }}}}
        {{- if .Values.config }}
        - name: KVKEEP_CONFIG
          value: /etc/kvkeep/config/kvkeep.toml
        {{- end }}
        {{- if .Values.tls }}
        - name: KVKEEP_TLS_CERT
          value: /etc/kvkeep/tls/tls.crt
        - name: KVKEEP_TLS_KEY
          value: /etc/kvkeep/tls/tls.key
        {{- end }}
        {{- if .Values.tokens }}
        - name: KVKEEP_TOKENS_FILE
          value: /etc/kvkeep/tokens/tokens
        {{- end }}
        {{- if .Values.requireCallTokens }}
        - name: KVKEEP_REQUIRE_CALL_TOKENS
          value: "true"
        {{- end }}
        {{- if .Values.insecure }}
        - name: KVKEEP_INSECURE_OFF_LOOPBACK
          value: "true"
        {{- end }}
        {{- if $open }}
        - name: KVKEEP_LISTEN
          value: 0.0.0.0:7070
        - name: KVKEEP_METRICS_LISTEN
          value: 0.0.0.0:7072
        {{- else if and .Values.hostNetwork (not (include "kvkeep.ownListen" .)) }}
        # Without tokens, the port on loopback would make every process of the host an administrator.
        - name: KVKEEP_LISTEN
          value: "off"
        {{- end }}
        {{- if .Values.cluster.secret }}
        - name: KVKEEP_NODES_LISTEN
          value: 0.0.0.0:7073
        - name: KVKEEP_NODE_SECRET
          value: /etc/kvkeep/cluster/secret
        {{- if .Values.tls }}
        - name: KVKEEP_NODE_CA
          value: /etc/kvkeep/tls/ca.crt
        {{- end }}
        {{- with .Values.cluster.tlsName }}
        - name: KVKEEP_NODE_TLS_NAME
          value: {{ quote . }}
        {{- end }}
        {{- with $rdma.devices }}
        - name: KVKEEP_RDMA_DEVICES
          value: {{ join "," . | quote }}
        {{- end }}
        - name: POD
          valueFrom: {fieldRef: {fieldPath: {{ ternary "metadata.name" "status.podIP" $storage }}}}
        {{- $domain := printf ".%s-nodes.%s.svc:7073" .Release.Name .Release.Namespace }}
        - name: KVKEEP_NODE_ADDRESS
          value: $(POD){{ ternary $domain ":7073" $storage }}
        {{- $first := list }}
        {{- /* A majority of this list must run before the first one begins the cluster. */}}
        {{- range until (int (max 1 (min 3 .Values.replicas))) }}{{ $first = append $first (printf "%s-%d%s" $.Release.Name . $domain) }}{{ end }}
        {{- with ternary $first .Values.cluster.join $storage }}
        - name: KVKEEP_JOIN
          value: {{ join "," . }}
        {{- end }}
        {{- /* The host needs no variable: the server takes the boot id of the kernel, which all pods of a host share. */}}
        {{- if .Values.zone }}
        - name: KVKEEP_NODE_ZONE
          value: {{ quote .Values.zone }}
        {{- else if not (include "kvkeep.ownZone" .) }}
        - name: KVKEEP_NODE_ZONE
          valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
        {{- end }}
        {{- end }}
        {{- with .Values.env }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with .Values.envFrom }}
      envFrom: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if or $open .Values.cluster.secret }}
      ports:
        {{- if $open }}
        - {name: grpc, containerPort: 7070}
        - {name: blocks, containerPort: 7071}
        - {name: metrics, containerPort: 7072}
        {{- end }}
        {{- if .Values.cluster.secret }}
        - {name: nodes, containerPort: 7073}
        {{- end }}
      {{- end }}
      # The server reads its index before it answers. An hour is enough for 100 million blocks.
      startupProbe:
        exec: {command: [kvkeepctl, tier, list]}
        periodSeconds: 5
        timeoutSeconds: 10
        failureThreshold: 720
      # Ready means that the next server may stop. One that waits for its copies, or was removed and still votes, must keep running.
      readinessProbe:
        exec: {command: [kvkeepctl, status]}
        periodSeconds: 5
        timeoutSeconds: 10
      # Engines work without a server that hangs, so there is no hurry.
      livenessProbe:
        exec: {command: [kvkeepctl, tier, list]}
        periodSeconds: 30
        timeoutSeconds: 30
        failureThreshold: 10
      resources:
        requests:
          cpu: {{ .Values.cpu }}
          memory: {{ include "kvkeep.memory" . }}
        limits:
          memory: {{ include "kvkeep.memory" . }}
          {{- with $rdma.resources }}{{ toYaml . | nindent 10 }}{{ end }}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
          {{- if not $storage }}
          # io_uring and RDMA lock the memory of the DRAM tier.
          add: [IPC_LOCK]
          {{- else if .Values.runAsRoot }}
          # The volume may hold files of the user 7070.
          add: [IPC_LOCK, DAC_OVERRIDE]
          {{- end }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/kvkeep}
        - {name: socket, mountPath: /run/kvkeep}
        - {name: memory, mountPath: /dev/shm}
        {{- range include "kvkeep.files" . | fromYamlArray }}
        - {name: {{ .name }}, mountPath: /etc/kvkeep/{{ .name }}, readOnly: true}
        {{- end }}
        {{- with .Values.volumeMounts }}{{ toYaml . | nindent 8 }}{{ end }}
  volumes:
    - name: memory
      emptyDir: {medium: Memory, sizeLimit: {{ add1 (float64 .Values.dramGiB) }}Gi}
    {{- if $storage }}
    - name: socket
      emptyDir: {}
    {{- else }}
    - name: data
      hostPath: {path: {{ .Values.host.data }}, type: DirectoryOrCreate}
    - name: socket
      hostPath: {path: {{ .Values.host.socket }}, type: DirectoryOrCreate}
    {{- end }}
    {{- with include "kvkeep.files" . | fromYamlArray }}{{ toYaml . | nindent 4 }}{{ end }}
    {{- with .Values.volumes }}{{ toYaml . | nindent 4 }}{{ end }}
  {{- with .Values.nodeSelector }}
  nodeSelector: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- include "kvkeep.placement" . | nindent 2 }}
{{- end }}

{{- define "kvkeep.account" -}}
{{- $account := .Values.serviceAccount | default dict }}
{{- if $account.name }}{{ $account.name }}{{ else if $account.create }}{{ .Release.Name }}{{ end }}
{{- end }}

{{- /* Whether `config` or `env` names the zone. The chart's variable would override it, even if the pod has no label. */}}
{{- define "kvkeep.ownZone" -}}
{{- if regexMatch `(?m)^[^#\n]*\bzone["']?\s*=` (.Values.config | default "") }}true{{ end }}
{{- range .Values.env }}{{ if eq .name "KVKEEP_NODE_ZONE" }}true{{ end }}{{ end }}
{{- end }}

{{- /* Whether `config` or `env` names the address for gRPC. */}}
{{- define "kvkeep.ownListen" -}}
{{- if regexMatch `(?m)^[^#\n]*\bgrpc["']?\s*=` (.Values.config | default "") }}true{{ end }}
{{- range .Values.env }}{{ if eq .name "KVKEEP_LISTEN" }}true{{ end }}{{ end }}
{{- end }}

{{- /* The server's shutdown.timeout_ms from `config`, in whole seconds. It can be a number, or text such as "1min 30s". */}}
{{- define "kvkeep.shutdownSeconds" -}}
{{- $config := regexReplaceAll `#.*` (.Values.config | default "") "" | replace "\"" "" | replace "'" "" | lower }}
{{- $setting := regexFind `(?m)^\s*(\[\s*shutdown\s*\][^\[]*?|shutdown\s*(\.|=\s*\{).*?)\btimeout_ms\s*=.*` $config }}
{{- $value := regexReplaceAll `(?s).*timeout_ms\s*=|_` $setting "" | default "25000" }}
{{- $ms := 0.0 }}
{{- range regexFindAll `[\d.]+\s*[a-z]*` $value -1 }}
  {{- $unit := regexFind `[a-z]+` . }}
  {{- $factor := 1 }}
  {{- if hasPrefix "s" $unit }}{{ $factor = 1000 }}{{ end }}
  {{- if regexMatch `^(m$|min)` $unit }}{{ $factor = 60000 }}{{ end }}
  {{- if hasPrefix "h" $unit }}{{ $factor = 3600000 }}{{ end }}
  {{- $ms = addf $ms (mulf (regexFind `[\d.]+` .) $factor) }}
{{- end }}
{{- divf $ms 1000 | ceil | int64 }}
{{- end }}

{{- /* Memory of the pod: the DRAM tier, an eighth of it for indexes and buffers, and 2 GiB. --set passes 1.5 as text, which `add` would read as 0. */}}
{{- define "kvkeep.memory" -}}
{{- $dram := float64 .Values.dramGiB -}}
{{ add $dram (div $dram 8) 2 }}Gi
{{- end }}

{{- /* The volumes with files. Each is mounted in a folder with its name. */}}
{{- define "kvkeep.files" -}}
{{- if .Values.config }}
- name: config
  configMap: {name: {{ .Release.Name }}}
{{- end }}
{{- range $name, $secret := dict "cluster" .Values.cluster.secret "tls" .Values.tls "tokens" .Values.tokens }}
{{- if $secret }}
- name: {{ $name }}
  secret: {secretName: {{ $secret }}, defaultMode: 0400}
{{- end }}
{{- end }}
{{- end }}
