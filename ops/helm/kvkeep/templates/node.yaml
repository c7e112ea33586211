{{- if not (has .Values.mode (list "node" "storage")) }}
{{- fail (printf "mode must be node or storage, and it is %s" (.Values.mode | default "empty")) }}
{{- end }}
{{- if eq .Values.mode "node" }}
{{- include "kvkeep.check" . }}
{{- if and .Values.cluster.secret .Values.tls (not .Values.cluster.tlsName) }}
{{- fail "mode node: no certificate can name the changing address of a pod. Set cluster.tlsName to a name that it contains" }}
{{- end }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "kvkeep.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "kvkeep.labels" . | nindent 6 }}
  template: {{- include "kvkeep.pod" . | nindent 4 }}
{{- end }}
