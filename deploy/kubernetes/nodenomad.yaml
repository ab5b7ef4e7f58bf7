# A NodeNomad cluster of three nodes, for any namespace. Set `image`, and create the secret first:
#
#   nomad token secret | kubectl create secret generic nodenomad --from-file=secret=/dev/stdin
#   kubectl apply -f nodenomad.yaml
#
# See docs/deploy/kubernetes.md. The script `generate` renders this file from the Helm chart.
---
# Egress stays open for DNS, backups and traces.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: nodenomad
  labels:
    app.kubernetes.io/name: nodenomad
    app.kubernetes.io/instance: "nodenomad"
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: nodenomad
      app.kubernetes.io/instance: "nodenomad"
  policyTypes: [Ingress]
  ingress:
    # Other nodes.
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: nodenomad
              app.kubernetes.io/instance: "nodenomad"
      ports:
        - {port: 7300, protocol: UDP}
    # Clients.
    - from:
        - podSelector: {}
      ports:
        - {port: 7300, protocol: UDP}
        - {port: 7301, protocol: TCP}
    # Prometheus.
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - {port: 7301, protocol: TCP}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: nodenomad
  labels:
    app.kubernetes.io/name: nodenomad
    app.kubernetes.io/instance: "nodenomad"
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: nodenomad
      app.kubernetes.io/instance: "nodenomad"
---
# Gives each pod the name by which other nodes and native clients reach it.
apiVersion: v1
kind: Service
metadata:
  name: nodenomad-nodes
  labels:
    app.kubernetes.io/name: nodenomad
    app.kubernetes.io/instance: "nodenomad"
spec:
  clusterIP: None
  # The nodes must find each other before they can become ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: nodenomad
    app.kubernetes.io/instance: "nodenomad"
  ports:
    - name: quic
      port: 7300
      protocol: UDP
    - name: http
      port: 7301
      protocol: TCP
---
# Balances the gateways over the ready pods. It omits QUIC, because a UDP flow would stay with a pod that is gone.
apiVersion: v1
kind: Service
metadata:
  name: nodenomad
  labels:
    app.kubernetes.io/name: nodenomad
    app.kubernetes.io/instance: "nodenomad"
spec:
  selector:
    app.kubernetes.io/name: nodenomad
    app.kubernetes.io/instance: "nodenomad"
  ports:
    - name: http
      port: 7301
      protocol: TCP
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: nodenomad
  labels:
    app.kubernetes.io/name: nodenomad
    app.kubernetes.io/instance: "nodenomad"
spec:
  replicas: 3
  serviceName: nodenomad-nodes
  # A node is not ready without a quorum, so the pods must start together. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      app.kubernetes.io/name: nodenomad
      app.kubernetes.io/instance: "nodenomad"
  template:
    metadata:
      labels:
        app.kubernetes.io/name: nodenomad
        app.kubernetes.io/instance: "nodenomad"
    spec:
      automountServiceAccountToken: false
      # A Service named `nodenomad` would otherwise add NODENOMAD_* variables, which configure the node.
      enableServiceLinks: false
      # After its wait, the node transfers its leaderships and finishes its requests.
      terminationGracePeriodSeconds: 300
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
                    app.kubernetes.io/name: nodenomad
                    app.kubernetes.io/instance: "nodenomad"
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: nodenomad
              app.kubernetes.io/instance: "nodenomad"
      containers:
        - name: nodenomad
          image: "nodenomad:0.6.0"
          args:
            - serve
            # Only the founders are listed, so that adding a pod restarts no other.
            - --peers=nodenomad-0.nodenomad-nodes.$(POD_NAMESPACE).svc.cluster.local:7300,nodenomad-1.nodenomad-nodes.$(POD_NAMESPACE).svc.cluster.local:7300,nodenomad-2.nodenomad-nodes.$(POD_NAMESPACE).svc.cluster.local:7300
            - --advertise=$(POD_NAME).nodenomad-nodes.$(POD_NAMESPACE).svc.cluster.local:7300
            - --secret-file=/etc/nodenomad/cluster/secret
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
              value: nodenomad,nodenomad.$(POD_NAMESPACE),nodenomad.$(POD_NAMESPACE).svc,nodenomad.$(POD_NAMESPACE).svc.cluster.local
            # The gateways stay open until the Service has stopped sending clients to this pod.
            - name: NODENOMAD_SHUTDOWN_DELAY
              value: 5s
            # An update ignores the disruption budget, so the node itself waits until its shards can spare it.
            - name: NODENOMAD_SHUTDOWN_WAIT
              value: 240s
            - name: NODENOMAD_LOG_FORMAT
              value: json
            - name: NODENOMAD_NO_CONTEXT
              value: "true"
            - name: NODENOMAD_MEMORY
              valueFrom:
                resourceFieldRef:
                  resource: limits.memory
                  divisor: "1"
            - name: NODENOMAD_REGION
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/region']
            - name: NODENOMAD_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
          ports:
            - name: quic
              containerPort: 7300
              protocol: UDP
            - name: http
              containerPort: 7301
              protocol: TCP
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
              path: /readyz
              port: http
            periodSeconds: 5
            timeoutSeconds: 4
            failureThreshold: 2
          resources:
            requests:
              cpu: "1"
              memory: 2Gi
            limits:
              memory: 2Gi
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
            - name: tmp
              mountPath: /tmp
            - name: cluster
              mountPath: /etc/nodenomad/cluster
              readOnly: true
      volumes:
        - name: tmp
          emptyDir: {}
        - name: cluster
          secret:
            secretName: "nodenomad"
            defaultMode: 288 # 0440
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
