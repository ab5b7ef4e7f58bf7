{{- define "nodenomad.statefulSet" -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "nodenomad.name" . }}
  labels:
    {{- include "nodenomad.labels" . | nindent 4 }}
spec:
  replicas: {{ if (.Values.recovery).enabled }}0{{ else }}{{ .Values.replicas }}{{ end }}
  serviceName: {{ include "nodenomad.headlessName" . }}
  # A node is not ready without a quorum, so the pods must start together. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      {{- include "nodenomad.labels" . | nindent 6 }}
  template:
    {{- include "nodenomad.merged" (list . "pod") | nindent 4 }}
  volumeClaimTemplates:
    {{- $volumes := dict "data" .Values.dataVolume }}
    {{- if .Values.walVolume.enabled }}{{ $_ := set $volumes "wal" .Values.walVolume }}{{ end }}
    {{- range $name, $volume := $volumes }}
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: {{ $name }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $volume.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ $volume.size }}
    {{- end }}
{{- end -}}

{{ include "nodenomad.merged" (list . "statefulSet") }}
