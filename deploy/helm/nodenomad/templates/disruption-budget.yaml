{{- define "nodenomad.podDisruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "nodenomad.name" . }}
  labels:
    {{- include "nodenomad.labels" . | nindent 4 }}
spec:
  maxUnavailable: {{ eq (int .Values.replicas) 1 | ternary 0 1 }}
  selector:
    matchLabels:
      {{- include "nodenomad.labels" . | nindent 6 }}
{{- end -}}

{{ include "nodenomad.merged" (list . "podDisruptionBudget") }}
