{{- define "nodenomad.networkPolicy" -}}
# Egress stays open for DNS, backups and traces.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "nodenomad.name" . }}
  labels:
    {{- include "nodenomad.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "nodenomad.labels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Other nodes.
    - from:
        - podSelector:
            matchLabels:
              {{- include "nodenomad.labels" . | nindent 14 }}
      ports:
        - {port: 7300, protocol: UDP}
    {{- /* A rule with an empty `from` would admit everyone, so an empty list must omit its rule. */}}
    {{- with .Values.networkPolicy.clients }}
    # Clients.
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - {port: 7300, protocol: UDP}
        - {port: 7301, protocol: TCP}
        {{- if $.Values.gateways.redis }}
        - {port: 7379, protocol: TCP}
        {{- end }}
    {{- end }}
    {{- with .Values.networkPolicy.monitoring }}
    # Prometheus.
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - {port: 7301, protocol: TCP}
    {{- end }}
{{- end -}}

{{- if .Values.networkPolicy.enabled -}}
{{ include "nodenomad.merged" (list . "networkPolicy") }}
{{- end }}
