{{- if eq .Values.mode "storage" }}
{{- include "kvkeep.check" . }}
{{- if not .Values.cluster.secret }}
{{- fail "mode storage: set cluster.secret to the name of a Secret that all servers share" }}
{{- end }}
{{- include "kvkeep.checkVolumes" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "kvkeep.labels" . | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ .Values.replicas }}
  # No server becomes ready without a majority, so none may wait for another one to start.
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
            storage: {{ include "kvkeep.volumeGiB" . }}Gi
---
# The names of the servers, for each other.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{- include "kvkeep.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # A server must join the cluster and receive its copies before it is ready.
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
