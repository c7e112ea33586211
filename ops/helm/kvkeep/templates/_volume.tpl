{{- /* The size of a volume in GiB. The server leaves 4 GiB free (nvme.keep_free_bytes). The rest is for indexes and sessions. */}}
{{- define "kvkeep.volumeGiB" -}}
{{- $nvme := float64 .Values.nvmeGiB -}}
{{ add $nvme (div $nvme 20) 8 }}
{{- end }}

{{- /* Kubernetes would refuse another template for the volumes of a StatefulSet, and leave the release as failed. */}}
{{- define "kvkeep.checkVolumes" -}}
{{- with (lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name).spec }}
  {{- $claim := (first .volumeClaimTemplates).spec }}
  {{- $present := $claim.resources.requests.storage }}
  {{- $gib := include "kvkeep.volumeGiB" $ | int }}
  {{- /* Kubernetes stores 1024Gi as 1Ti. */}}
  {{- $wanted := ternary (printf "%dTi" (div $gib 1024)) (printf "%dGi" $gib) (eq (mod $gib 1024) 0) }}
  {{- $release := printf "`kubectl delete statefulset %s --namespace %s --cascade=orphan`, which keeps the pods running, and repeat this upgrade"
        $.Release.Name $.Release.Namespace }}
  {{- /* As long as nvmeGiB stays the same, another size is the work of a post-renderer. */}}
  {{- $same := dict "name" "KVKEEP_NVME_BYTES" "value" (printf "%vGiB" $.Values.nvmeGiB) }}
  {{- $changes := true }}
  {{- range .template.spec.containers }}{{ if has $same (.env | default list) }}{{ $changes = false }}{{ end }}{{ end }}
  {{- if and $changes (ne $present $wanted) }}
    {{- fail (printf (cat "nvmeGiB=%v needs volumes of %s instead of %s, and a StatefulSet cannot change their size."
          "If they are too small, first raise spec.resources.requests.storage of each PersistentVolumeClaim data-%s-N to %s."
          "Then run %s. The manual has the commands under Install, Grow the volumes")
          $.Values.nvmeGiB $wanted $present $.Release.Name $wanted $release) }}
  {{- end }}
  {{- if and $.Values.storageClass (ne (trim $.Values.storageClass) ($claim.storageClassName | default "")) }}
    {{- fail (printf "storageClass is %s instead of %s, and a StatefulSet cannot change it. To use it for future volumes, run %s"
          $.Values.storageClass ($claim.storageClassName | default "the default") $release) }}
  {{- end }}
{{- end }}
{{- end }}
