{{- /* Refuses values that Kubernetes would ignore, or refuse only when it creates a pod, after helm has reported success. */}}
{{- define "kvkeep.check" -}}
{{- $lists := dict "env" "[{name: AWS_REGION, value: eu-west-1}]" "envFrom" "[{secretRef: {name: s3-keys}}]"
      "volumes" "[{name: key, secret: {secretName: kvkeep-key}}]" "volumeMounts" "[{name: key, mountPath: /etc/kvkeep/key}]"
      "tolerations" "[{key: dedicated, operator: Exists}]" }}
{{- range $name, $example := $lists }}
  {{- with get $.Values $name }}
    {{- $message := printf "%s must be a list such as %s" $name $example }}
    {{- if not (kindIs "slice" .) }}{{ fail $message }}{{ end }}
    {{- range $n, $entry := . }}
      {{- if not (kindIs "map" $entry) }}{{ fail $message }}{{ end }}
      {{- if and (has $name (list "env" "volumes" "volumeMounts")) (not (and $entry.name (kindIs "string" $entry.name))) }}
        {{- fail (printf "%s[%d] has no name. %s" $name $n $message) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $maps := dict "spread" "{hosts: required, zones: preferred}" "serviceAccount" "{name: kvkeep}" "labels" "{team: inference}"
      "affinity" "{nodeAffinity: ...}" "rdma" "{devices: [mlx5_0], resources: {rdma/hca: 1}}" }}
{{- range $name, $example := $maps }}
  {{- $value := get $.Values $name }}
  {{- if and $value (not (kindIs "map" $value)) }}{{ fail (printf "%s must be a map such as %s" $name $example) }}{{ end }}
{{- end }}

{{- range $name, $value := .Values.spread }}
  {{- if not (has $name (list "hosts" "zones")) }}{{ fail (printf "spread.%s is unknown: use hosts or zones" $name) }}{{ end }}
  {{- if not (has $value (list "required" "preferred" "none")) }}
    {{- fail (printf "spread.%s must be required, preferred or none, and it is %s" $name (toJson $value)) }}
  {{- end }}
{{- end }}

{{- $account := .Values.serviceAccount | default dict }}
{{- range $name, $_ := omit $account "create" "name" "annotations" }}
  {{- fail (printf "serviceAccount.%s is unknown: use create, name or annotations" $name) }}
{{- end }}
{{- if and $account.annotations (not $account.create) }}
  {{- fail "serviceAccount.annotations needs serviceAccount.create=true. Annotate an existing account with kubectl" }}
{{- end }}
{{- range $name, $value := dict "serviceAccount.create" $account.create "tolerateGpuHosts" .Values.tolerateGpuHosts
      "allowSharedArchive" .Values.allowSharedArchive "hostNetwork" .Values.hostNetwork "runAsRoot" .Values.runAsRoot }}
  {{- if not (has (kindOf $value) (list "bool" "invalid")) }}
    {{- fail (printf "%s must be true or false, and it is %s" $name (toJson $value)) }}
  {{- end }}
{{- end }}

{{- /* YAML reads 010 and `no` as a number and a boolean, so converting them to text would change them. */}}
{{- $texts := dict "zone" .Values.zone "serviceAccount.name" $account.name "cluster.tlsName" .Values.cluster.tlsName }}
{{- range .Values.env }}{{ $_ := set $texts (printf "the value of %s in env" .name) .value }}{{ end }}
{{- range $name, $value := .Values.labels }}
  {{- if hasKey (include "kvkeep.labels" $ | fromYaml) $name }}{{ fail (printf "labels: the chart sets %s itself" $name) }}{{ end }}
  {{- $_ := set $texts (printf "the label %s" $name) $value }}
{{- end }}
{{- range $name, $value := $texts }}
  {{- if not (has (kindOf $value) (list "string" "invalid")) }}
    {{- fail (printf "%s must be text: put it in quotes, or use --set-string" $name) }}
  {{- end }}
{{- end }}
{{- if and .Values.zone (include "kvkeep.ownZone" .) }}
  {{- fail "zone is also set in config or env: remove one of them" }}
{{- end }}

{{- with .Values.cluster.tlsName }}
  {{- if not (and $.Values.tls $.Values.cluster.secret) }}{{ fail "cluster.tlsName needs tls and cluster.secret" }}{{ end }}
  {{- if not (regexMatch `^[\w.-]+$` .) }}{{ fail (printf "cluster.tlsName must be a DNS name without * or port, and it is %q" .) }}{{ end }}
{{- end }}

{{- $rdma := .Values.rdma | default dict }}
{{- range $name, $_ := omit $rdma "devices" "resources" }}{{ fail (printf "rdma.%s is unknown: use devices or resources" $name) }}{{ end }}
{{- with $rdma.resources }}
  {{- $message := "rdma.resources must be a map such as {rdma/hca: 1}" }}
  {{- if not (kindIs "map" .) }}{{ fail $message }}{{ end }}
  {{- range $name, $count := . }}
    {{- if not (and (contains "/" $name) (regexMatch `^[1-9]\d*$` (toString $count))) }}{{ fail $message }}{{ end }}
  {{- end }}
{{- end }}
{{- with $rdma.devices }}
  {{- $message := "rdma.devices must be a list such as [mlx5_0, mlx5_1]" }}
  {{- if not (kindIs "slice" .) }}{{ fail $message }}{{ end }}
  {{- range . }}{{ if not (and . (kindIs "string" .)) }}{{ fail $message }}{{ end }}{{ end }}
  {{- if not $rdma.resources }}{{ fail "rdma.devices needs rdma.resources, such as {rdma/hca: 1}, or the pod cannot open a card" }}{{ end }}
  {{- if not $.Values.cluster.secret }}{{ fail "rdma.devices needs cluster.secret, because only a cluster uses RDMA" }}{{ end }}
{{- end }}

{{- $pod := include "kvkeep.pod" . | fromYaml }}
{{- with $pod.Error }}{{ fail (printf "the values result in invalid YAML: %s" .) }}{{ end }}
{{- $server := first $pod.spec.containers }}
{{- $variables := list }}
{{- range $server.env }}
  {{- if has .name $variables }}
    {{- fail (printf "env: %s is set twice, or the chart sets it from another value. Remove it from env" .name) }}
  {{- end }}
  {{- $variables = append $variables .name }}
{{- end }}
{{- $volumes := ternary (list "data") list (eq .Values.mode "storage") }}
{{- range $pod.spec.volumes }}
  {{- if has .name $volumes }}{{ fail (printf "volumes: the pod already has a volume %s. Choose another name" .name) }}{{ end }}
  {{- $volumes = append $volumes .name }}
{{- end }}
{{- $paths := list }}
{{- range $server.volumeMounts }}
  {{- if not (has .name $volumes) }}{{ fail (printf "volumeMounts: there is no volume %s. Add it to volumes" .name) }}{{ end }}
  {{- if not .mountPath }}{{ fail (printf "volumeMounts: %s has no mountPath" .name) }}{{ end }}
  {{- $path := clean (toString .mountPath) }}
  {{- if has $path $paths }}{{ fail (printf "volumeMounts: another volume is mounted at %s. Choose another path" $path) }}{{ end }}
  {{- $paths = append $paths $path }}
{{- end }}
{{- include "kvkeep.checkArchive" . }}
{{- end }}
