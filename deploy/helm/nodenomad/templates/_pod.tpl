{{- define "nodenomad.pod" -}}
metadata:
  labels:
    {{- include "nodenomad.labels" . | nindent 4 }}
spec:
  automountServiceAccountToken: false
  # A Service named `nodenomad` would otherwise add NODENOMAD_* variables, which configure the node.
  enableServiceLinks: false
  # After its wait, the node transfers its leaderships and finishes its requests.
  terminationGracePeriodSeconds: {{ include "nodenomad.shutdownWait" . | int | add 60 | max 300 }}
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    fsGroup: 65532
    # By default, every start would make the node's private keys readable by the group.
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile:
      type: RuntimeDefault
  # Both rules are preferences, so that the pods also start on fewer than three machines.
  affinity:
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm:
            topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels:
                {{- include "nodenomad.labels" . | nindent 16 }}
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels:
          {{- include "nodenomad.labels" . | nindent 10 }}
  containers:
    - {{ include "nodenomad.merged" (list . "container") | indent 6 | trim }}
  volumes:
    - name: tmp
      emptyDir: {}
    {{- range $name, $secret := include "nodenomad.secrets" . | fromYaml }}
    - name: {{ $name }}
      secret:
        secretName: {{ $secret | quote }}
        defaultMode: 288 # 0440
    {{- end }}
{{- end -}}

{{/* In seconds. `helm upgrade --reuse-values` does not add a new value's default, and `default` would replace 0. */}}
{{- define "nodenomad.shutdownWait" -}}
{{- if hasKey .Values "shutdownWaitSeconds" }}{{ int .Values.shutdownWaitSeconds }}{{ else }}240{{ end -}}
{{- end -}}

{{/* Maps each folder in /etc/nodenomad to the Secret that is mounted there. */}}
{{- define "nodenomad.secrets" -}}
cluster: {{ include "nodenomad.secretName" . | quote }}
{{- with .Values.encryption.existingSecret }}
encryption: {{ quote . }}
{{- end }}
{{- with .Values.gateways.tlsSecret }}
tls: {{ quote . }}
{{- end }}
{{- end -}}

{{- define "nodenomad.container" -}}
{{- $name := include "nodenomad.name" . -}}
{{- $suffix := printf "$(POD_NAMESPACE).svc.%s" .Values.clusterDomain -}}
{{- $domain := printf "%s.%s" (include "nodenomad.headlessName" .) $suffix -}}
{{- $founders := list -}}
{{- range until (min .Values.replicas 3 | int) -}}
  {{- $founders = append $founders (printf "%s-%d.%s:7300" $name . $domain) -}}
{{- end -}}
{{- $hosts := list $name (print $name ".$(POD_NAMESPACE)") (print $name ".$(POD_NAMESPACE).svc") (print $name "." $suffix) -}}
name: nodenomad
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
args:
  - serve
  # Only the founders are listed, so that adding a pod restarts no other.
  - --peers={{ join "," $founders }}
  - --advertise=$(POD_NAME).{{ $domain }}:7300
  - --secret-file=/etc/nodenomad/cluster/secret
  {{- if eq (len $founders) 1 }}
  - --single-node
  {{- end }}
  {{- with .Values.clusterId }}
  - --cluster={{ . }}
  {{- end }}
  {{- if .Values.walVolume.enabled }}
  - --wal-dir=/wal
  {{- end }}
  {{- if .Values.gateways.tlsSecret }}
  - --tls-cert=/etc/nodenomad/tls/tls.crt
  - --tls-key=/etc/nodenomad/tls/tls.key
  {{- end }}
env:
  - name: POD_NAME
    valueFrom:
      fieldRef:
        fieldPath: metadata.name
  - name: POD_NAMESPACE
    valueFrom:
      fieldRef:
        fieldPath: metadata.namespace
  - name: NODENOMAD_DATA
    value: /data
  - name: NODENOMAD_LISTEN
    value: "[::]:7300"
  # Patches identify a port by its number alone, so TCP cannot share 7300 with UDP.
  - name: NODENOMAD_HTTP
    value: "[::]:7301"
  - name: NODENOMAD_HTTP_HOST
    value: {{ concat $hosts .Values.gateways.hosts | join "," }}
  {{- if .Values.gateways.redis }}
  - name: NODENOMAD_REDIS
    value: "[::]:7379"
  {{- if .Values.gateways.redisCluster }}
  - name: NODENOMAD_REDIS_CLUSTER
    value: "true"
  {{- end }}
  {{- end }}
  # The gateways stay open until the Service has stopped sending clients to this pod.
  - name: NODENOMAD_SHUTDOWN_DELAY
    value: 5s
  # An update ignores the disruption budget, so the node itself waits until its shards can spare it.
  - name: NODENOMAD_SHUTDOWN_WAIT
    value: {{ include "nodenomad.shutdownWait" . }}s
  - name: NODENOMAD_LOG_FORMAT
    value: json
  - name: NODENOMAD_NO_CONTEXT
    value: "true"
  {{- if .Values.encryption.existingSecret }}
  # A variable, so that the commands of `kubectl exec` find the key too.
  - name: NODENOMAD_ENCRYPTION_KEY_FILE
    value: /etc/nodenomad/encryption/key
  {{- end }}
  - name: NODENOMAD_MEMORY
    valueFrom:
      resourceFieldRef:
        resource: limits.memory
        divisor: "1"
  {{- range $level := list "region" "zone" }}
  - name: NODENOMAD_{{ upper $level }}
    {{- with get $.Values $level }}
    value: {{ quote . }}
    {{- else }}
    valueFrom:
      fieldRef:
        fieldPath: metadata.labels['topology.kubernetes.io/{{ $level }}']
    {{- end }}
  {{- end }}
ports:
  - name: quic
    containerPort: 7300
    protocol: UDP
  - name: http
    containerPort: 7301
    protocol: TCP
  {{- if .Values.gateways.redis }}
  - name: redis
    containerPort: 7379
    protocol: TCP
  {{- end }}
# /healthz responds during log replay and without a quorum, so no startup probe is needed.
livenessProbe:
  httpGet:
    path: /healthz
    port: http
  periodSeconds: 30
  timeoutSeconds: 10
  failureThreshold: 3
readinessProbe:
  httpGet:
    path: {{ .Values.readinessPath | default "/readyz" }}
    port: http
  periodSeconds: 5
  timeoutSeconds: 4
  failureThreshold: 2
resources:
  requests:
    cpu: {{ .Values.cpu | quote }}
    memory: {{ .Values.memory }}
  limits:
    memory: {{ .Values.memory }}
# `kubectl describe pod` then shows why a node exited.
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
volumeMounts:
  - name: data
    mountPath: /data
  {{- if .Values.walVolume.enabled }}
  - name: wal
    mountPath: /wal
  {{- end }}
  - name: tmp
    mountPath: /tmp
  {{- range $name, $_ := include "nodenomad.secrets" . | fromYaml }}
  - name: {{ $name }}
    mountPath: /etc/nodenomad/{{ $name }}
    readOnly: true
  {{- end }}
{{- end -}}
