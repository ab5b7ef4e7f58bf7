{{- define "nodenomad.service" -}}
# Balances the gateways over the ready pods. It omits QUIC, because a UDP flow would stay with a pod that is gone.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "nodenomad.name" . }}
  labels:
    {{- include "nodenomad.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "nodenomad.labels" . | nindent 4 }}
  ports:
    - name: http
      port: 7301
      protocol: TCP
    {{- if .Values.gateways.redis }}
    - name: redis
      port: 7379
      protocol: TCP
    {{- end }}
{{- end -}}

{{ include "nodenomad.merged" (list . "service") }}
