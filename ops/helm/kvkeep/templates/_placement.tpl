{{- /*
The tolerations, the affinity and the spread of the pod. Each default is repeated here, because `helm upgrade --reuse-values` takes
the defaults of the installed chart, which may lack the value.
*/}}
{{- define "kvkeep.placement" -}}
{{- $tolerations := .Values.tolerations | default list }}
{{- $affinity := .Values.affinity | default dict | deepCopy }}
{{- $constraints := list }}
{{- if eq .Values.mode "storage" }}
  {{- $spread := .Values.spread | default dict }}
  {{- $hosts := $spread.hosts | default "preferred" }}
  {{- $zones := $spread.zones | default "preferred" }}
  {{- $servers := dict "matchLabels" (include "kvkeep.labels" . | fromYaml) }}
  {{- if ne $hosts "none" }}
    {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $servers }}
    {{- if eq $hosts "preferred" }}{{ $term = dict "weight" 100 "podAffinityTerm" $term }}{{ end }}
    {{- $rules := $affinity.podAntiAffinity | default dict }}
    {{- $key := printf "%sDuringSchedulingIgnoredDuringExecution" $hosts }}
    {{- $_ := set $rules $key (append (get $rules $key | default list) $term) }}
    {{- $_ = set $affinity "podAntiAffinity" $rules }}
  {{- end }}
  {{- if ne $zones "none" }}
    {{- /* Without nodeTaintsPolicy, a zone whose hosts are all tainted would count as empty, and block the other zones. */}}
    {{- $constraints = list (dict "topologyKey" "topology.kubernetes.io/zone" "maxSkew" 1 "labelSelector" $servers
          "nodeTaintsPolicy" "Honor" "whenUnsatisfiable" (ternary "DoNotSchedule" "ScheduleAnyway" (eq $zones "required"))) }}
  {{- end }}
{{- else if ne (toString .Values.tolerateGpuHosts) "false" }}
  {{- $tolerations = append $tolerations (dict "key" "nvidia.com/gpu" "operator" "Exists" "effect" "NoSchedule") | uniq }}
{{- end }}
{{- $fields := dict }}
{{- range $name, $value := dict "tolerations" $tolerations "affinity" $affinity "topologySpreadConstraints" $constraints }}
  {{- if $value }}{{ $_ := set $fields $name $value }}{{ end }}
{{- end }}
{{- with $fields }}{{ toYaml . }}{{ end }}
{{- end }}
