{{/* The name of the StatefulSet. Kubernetes appends 11 characters to it in a label, which can have 63. */}}
{{- define "nodenomad.name" -}}
{{- $name := contains "nodenomad" .Release.Name | ternary .Release.Name (print .Release.Name "-nodenomad") -}}
{{- $name | trunc 52 | trimSuffix "-" -}}
{{- end -}}

{{- define "nodenomad.headlessName" -}}
{{ include "nodenomad.name" . }}-nodes
{{- end -}}

{{- define "nodenomad.secretName" -}}
{{ .Values.existingSecret | default (include "nodenomad.name" .) }}
{{- end -}}

{{/* These labels also appear in selectors and volume claim templates, which are immutable, so they omit the version. */}}
{{- define "nodenomad.labels" -}}
app.kubernetes.io/name: nodenomad
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}
