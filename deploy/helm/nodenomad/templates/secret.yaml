{{- /*
The secret is generated once. A second one would lock out joining nodes, and its new deadline would allow three empty
volumes to found a second cluster. The template therefore fails unless it can tell that this is the first time.
*/ -}}
{{- if not .Values.existingSecret -}}
{{- $name := include "nodenomad.secretName" . -}}
{{- $data := (lookup "v1" "Secret" .Release.Namespace $name).data -}}
{{- if not $data -}}
  {{- /* With a connection to Kubernetes, even an empty list has metadata. */ -}}
  {{- if not (lookup "v1" "Service" .Release.Namespace "") -}}
    {{- fail "existingSecret is required without a connection to Kubernetes, because every run would generate another secret. Create one with `nomad token secret | kubectl create secret generic nodenomad --from-file=secret=/dev/stdin`, and pass --set existingSecret=nodenomad" -}}
  {{- else if .Release.IsUpgrade -}}
    {{- fail (printf "the Secret %s is missing, and a new one would not match the running cluster. Restore it, or set existingSecret" $name) -}}
  {{- end -}}
  {{- $deadline := dateInZone "2006-01-02T15:04:05Z" (now | dateModify "24h") "UTC" -}}
  {{- $data = dict "secret" (printf "%s\nfound-until=%s\n" (randAlphaNum 43) $deadline | b64enc) -}}
{{- end -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels:
    {{- include "nodenomad.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release, and their nodes need the same secret.
    helm.sh/resource-policy: keep
data:
  {{- toYaml $data | nindent 2 }}
{{- end }}
