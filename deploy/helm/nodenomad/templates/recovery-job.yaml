{{- /*
Runs `nomad recover` on the volumes of the stopped survivors. The pod is derived from a node's pod, so it has the same
user, keys, credentials and tolerations. Its labels differ, so that no Service selects it.
*/ -}}
{{- define "nodenomad.recoveryJob" -}}
{{- $name := include "nodenomad.name" . -}}
{{- $recovery := .Values.recovery -}}
{{- $pod := (include "nodenomad.merged" (list . "pod") | fromYaml).spec -}}
{{- $node := include "nodenomad.merged" (list . "container") | fromYaml -}}
{{- $args := list "recover" "plan" -}}
{{- if $recovery.snapshots -}}
  {{- if $recovery.location -}}{{- fail "recovery.snapshots and recovery.location exclude each other" -}}{{- end -}}
  {{- $args = list "recover" "snapshots" "--yes" -}}
{{- else if $recovery.location -}}
  {{- $args = list "recover" "apply" $recovery.location -}}
  {{- if $recovery.acceptMissing -}}{{- $args = append $args "--accept-missing" -}}{{- end -}}
  {{- if $recovery.plain -}}{{- $args = append $args "--plain" -}}{{- end -}}
{{- end -}}
{{- $flags := dict "data" "--data" -}}
{{- if .Values.walVolume.enabled -}}{{- $_ := set $flags "wal" "--wal-dir" -}}{{- end -}}
{{- $volumes := $pod.volumes -}}
{{- $mounts := list -}}
{{- range $mount := $node.volumeMounts -}}
  {{- if not (hasKey $flags $mount.name) -}}{{- $mounts = append $mounts $mount -}}{{- end -}}
{{- end -}}
{{- range $ordinal := $recovery.survivors -}}
  {{- range $kind, $flag := $flags -}}
    {{- $volume := printf "%s-%d" $kind (int $ordinal) -}}
    {{- $claim := printf "%s-%s-%d" $kind $name (int $ordinal) -}}
    {{- $volumes = append $volumes (dict "name" $volume "persistentVolumeClaim" (dict "claimName" $claim)) -}}
    {{- $mounts = append $mounts (dict "name" $volume "mountPath" (printf "/survivors/%s" $volume)) -}}
    {{- $args = append $args (printf "%s=/survivors/%s" $flag $volume) -}}
  {{- end -}}
{{- end -}}
{{- $container := omit $node "ports" "livenessProbe" "readinessProbe" "startupProbe" "lifecycle" -}}
{{- $_ := set $container "args" $args -}}
{{- $_ = set $container "volumeMounts" $mounts -}}
{{- $spec := omit $pod "initContainers" -}}
{{- $_ = set $spec "containers" (list $container) -}}
{{- $_ = set $spec "volumes" $volumes -}}
{{- $_ = set $spec "restartPolicy" "Never" -}}
apiVersion: batch/v1
kind: Job
metadata:
  # A Job cannot be changed, so each upgrade replaces it.
  name: {{ $name | trunc 48 | trimSuffix "-" }}-recover-{{ .Release.Revision }}
  labels:
    {{- include "nodenomad.labels" . | nindent 4 }}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        app.kubernetes.io/name: nodenomad-recovery
        app.kubernetes.io/instance: {{ .Release.Name | quote }}
    spec:
      {{- toYaml $spec | nindent 6 }}
{{- end -}}

{{- if and (.Values.recovery).enabled (.Values.recovery).survivors -}}
{{ include "nodenomad.merged" (list . "recoveryJob") }}
{{- end }}
