{{- $account := .Values.serviceAccount }}
{{- if and (kindIs "map" $account) $account.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "kvkeep.account" . | quote }}
  labels: {{- include "kvkeep.labels" . | nindent 4 }}
  {{- with $account.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
{{- end }}
