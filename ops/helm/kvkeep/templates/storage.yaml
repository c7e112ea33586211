{{- if eq .Values.mode "storage" }}
{{- include "kvkeep.check" . }}
{{- if not .Values.cluster.secret }}
{{- fail "mode storage: set cluster.secret to the name of a Secret that all servers share" }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "kvkeep.labels" . | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ .Values.replicas }}
  # Each server starts without the others.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "kvkeep.labels" . | nindent 6 }}
  template: {{- include "kvkeep.pod" . | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            # The server leaves 4 GiB free (nvme.keep_free_bytes). The rest is for indexes and sessions.
            storage: {{ add .Values.nvmeGiB (div .Values.nvmeGiB 20) 8 }}Gi
---
# The names of the servers, for each other.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{- include "kvkeep.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "kvkeep.labels" . | nindent 4 }}
  ports:
    - {name: nodes, port: 7073}
---
# More than one absent server can stop sessions.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "kvkeep.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "kvkeep.labels" . | nindent 6 }}
{{- end }}
