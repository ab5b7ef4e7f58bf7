# docs/deploy/kubernetes.md explains how to install and operate the chart.

# 1, or at least 3. After you lower this number, run `nomad node remove` on each node whose pod is gone.
replicas: 3

image:
  repository: nodenomad
  # Defaults to the chart's appVersion.
  tag: ""

# The memory request and limit of a node, at least 1Gi.
memory: 2Gi
# The CPU request of a node. There is no limit, because a throttled leader loses its leadership.
cpu: 1

# `helm upgrade` alone cannot change `dataVolume` or `walVolume`. The manual shows how to enlarge them.
dataVolume:
  size: 20Gi
  # Defaults to the cluster's default class.
  storageClass: ""

# A second volume for the write-ahead log.
walVolume:
  enabled: false
  size: 10Gi
  storageClass: ""

# A Secret whose entry `secret` holds the output of `nomad token secret`. Without it, `helm install` generates one.
# `helm template` and Argo CD require it.
existingSecret: ""

# The cluster's ID from `nomad status`. Once it is set, the nodes never found another cluster.
clusterId: ""

encryption:
  # A Secret whose entry `key` holds the key file for encryption at rest. The chart never generates a key.
  existingSecret: ""

gateways:
  # Opens the Redis gateway on port 7379.
  redis: false
  # Presents the Redis gateways as a Redis Cluster. Its clients connect to the pods, so they must run in Kubernetes.
  redisCluster: false
  # Host names under which HTTP clients reach the nodes, besides those of the Service.
  hosts: []
  # A Secret of type kubernetes.io/tls. Without it, the cluster's own CA issues the gateways' certificates.
  tlsSecret: ""

# The failure domain of all pods. By default each pod reads its machine's topology labels, which needs Kubernetes 1.35.
zone: ""
region: ""

clusterDomain: cluster.local

# The readiness probe. With /servingz, a node that reaches no quorum leaves the Service. All nodes then leave it after
# the loss of the quorum, which also ends stale reads, available writes and the console.
readinessPath: /readyz

# How long a terminating pod keeps serving while a shard would lose its quorum without it. 0 disables the wait. The
# termination grace period is 60 s longer, and at least 300 s.
shutdownWaitSeconds: 240

# Saves the surviving data after a majority of the volumes is lost. Follow the steps in the manual.
recovery:
  # Stops all nodes.
  enabled: false
  # The numbers of the pods whose volumes survive, such as [0]. A Job then runs `nomad recover` on those volumes.
  survivors: []
  # The backup location for the data. Without it, the Job only shows what survives.
  location: ""
  # Skips the key ranges that have no surviving replica.
  acceptMissing: false
  # Saves the data unencrypted, although the location is a bucket or the volumes are encrypted.
  plain: false
  # All volumes were restored from snapshots. The Job prepares them for a start, instead of saving their data.
  snapshots: false

# Each list holds NetworkPolicy peers. An empty list admits no one. The nodes can always reach each other.
networkPolicy:
  enabled: true
  # Admitted to all ports. The default is every pod in the release's namespace.
  clients:
    - podSelector: {}
  # Admitted to the HTTP port.
  monitoring:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: monitoring

monitoring:
  # Creates a ConfigMap with the label that Grafana's dashboard sidecar looks for.
  dashboard: true
  # Creates a PodMonitor and a PrometheusRule, which need the Prometheus Operator.
  prometheusOperator: false

# Changes to the generated objects. Maps are merged, and lists are appended to. A list item replaces the generated item
# with the same `name`. `pod` is the pod template, and `container` is the node's container. For example:
#
#   merge:
#     container:
#       envFrom: [{secretRef: {name: s3-credentials}}]
#     pod:
#       spec:
#         nodeSelector: {disk: nvme}
#
# The other keys are statefulSet, service, headlessService, podDisruptionBudget, networkPolicy, dashboard, podMonitor,
# prometheusRule and recoveryJob.
merge: {}
