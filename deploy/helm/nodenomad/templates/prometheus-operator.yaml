{{- define "nodenomad.podMonitor" -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "nodenomad.name" . }}
  labels:
    {{- include "nodenomad.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "nodenomad.labels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      interval: 15s
      relabelings:
        # The alerts and the dashboard treat each job whose name starts with `nodenomad` as one cluster.
        - action: replace
          targetLabel: job
          replacement: nodenomad/{{ .Release.Namespace }}/{{ .Release.Name }}
        # The default, the pod's address, changes with every restart.
        - action: replace
          sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
      metricRelabelings:
        - action: drop
          sourceLabels: [__name__]
          regex: nodenomad_shard_(read|write)_seconds_bucket
{{- end -}}

{{- define "nodenomad.prometheusRule" -}}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "nodenomad.name" . }}
  labels:
    {{- include "nodenomad.labels" . | nindent 4 }}
spec:
  {{- /* Each release alerts on its own job, so that two releases do not report everything twice. */}}
  {{- $job := printf `job="nodenomad/%s/%s"` .Release.Namespace .Release.Name }}
  {{- .Files.Get "files/alerts.yml" | replace `job=~"nodenomad.*"` $job | fromYaml | toYaml | nindent 2 }}
{{- end -}}

{{- if .Values.monitoring.prometheusOperator -}}
{{ include "nodenomad.merged" (list . "podMonitor") }}
---
{{ include "nodenomad.merged" (list . "prometheusRule") }}
{{- end }}
