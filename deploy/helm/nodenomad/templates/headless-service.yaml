{{- define "nodenomad.headlessService" -}}
# Gives each pod the name by which other nodes and native clients reach it.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "nodenomad.headlessName" . }}
  labels:
    {{- include "nodenomad.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # The nodes must find each other before they can become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "nodenomad.labels" . | nindent 4 }}
  ports:
    - name: quic
      port: 7300
      protocol: UDP
    - name: http
      port: 7301
      protocol: TCP
{{- end -}}

{{ include "nodenomad.merged" (list . "headlessService") }}
