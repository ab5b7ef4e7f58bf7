{{- define "nodenomad.dashboard" -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "nodenomad.name" . }}-dashboard
  labels:
    {{- include "nodenomad.labels" . | nindent 4 }}
    grafana_dashboard: "1"
data:
  nodenomad.json: {{ .Files.Get "files/dashboard.json" | mustFromJson | toJson | quote }}
{{- end -}}

{{- if .Values.monitoring.dashboard -}}
{{ include "nodenomad.merged" (list . "dashboard") }}
{{- end }}
