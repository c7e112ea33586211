{{- /* Refuses one archive for several clusters, and several for one. It cannot see into `envFrom`. */}}
{{- define "kvkeep.checkArchive" -}}
{{- $pod := (include "kvkeep.pod" . | fromYaml).spec }}
{{- $server := first $pod.containers }}
{{- $config := .Values.config | default "" }}
{{- $joins := false }}
{{- $url := regexFind `(?m)^[^#\n]*\burl["']?\s*=\s*["']+[^"'\s]+` $config | regexFind `[^"']+$` }}
{{- $ofHost := list }}
{{- range $server.env }}
  {{- if has (dig "fieldRef" "fieldPath" "" (.valueFrom | default dict)) (list "spec.nodeName" "status.hostIP") }}
    {{- $ofHost = append $ofHost (printf "$(%s)" .name) }}
  {{- else if and (eq .name "KVKEEP_JOIN") (or .value .valueFrom) }}
    {{- $joins = true }}
  {{- else if and (eq .name "KVKEEP_ARCHIVE") (or .value .valueFrom) }}
    {{- $url = .value | default "valueFrom" }}
    {{- if and $joins (contains "$(KVKEEP_NODE_NAME)" $url) }}
      {{- fail "env: the servers form one cluster, and need the same archive. Remove $(KVKEEP_NODE_NAME) from KVKEEP_ARCHIVE" }}
    {{- end }}
    {{- /* Kubernetes expands only the variables that precede this one, and none in `config`. */}}
    {{- range $ofHost }}{{ if contains . $url }}{{ $url = "" }}{{ end }}{{ end }}
  {{- end }}
{{- end }}

{{- /* A folder is shared if the innermost volume that holds it is. */}}
{{- $holder := dict "name" "" "mountPath" "" }}
{{- range $server.volumeMounts }}
  {{- $holds := hasPrefix (printf "%s/" (clean .mountPath)) (printf "%s/" (trimPrefix "file://" $url)) }}
  {{- if and $holds (gt (len .mountPath) (len $holder.mountPath)) }}{{ $holder = . }}{{ end }}
{{- end }}
{{- range $pod.volumes }}
  {{- if and (eq .name $holder.name) (pick . "hostPath" "emptyDir" "ephemeral") }}{{ $url = "" }}{{ end }}
{{- end }}
{{- range $ofHost }}{{ if contains . ($holder.subPathExpr | default "") }}{{ $url = "" }}{{ end }}{{ end }}

{{- if and $url (not $joins) (not .Values.allowSharedArchive) }}
  {{- fail (cat "mode node: each host is a cluster of its own, and all would get the same archive, to which only one cluster can write."
        "Give each host a path with env: [{name: KVKEEP_ARCHIVE, value: \"s3://BUCKET/PATH/$(KVKEEP_NODE_NAME)\"}],"
        "or form one cluster with cluster.join or mode=storage."
        "If the path already holds sessions, or there is only one host, keep it with allowSharedArchive=true") }}
{{- end }}
{{- end }}
