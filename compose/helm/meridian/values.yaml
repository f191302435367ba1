# One release is one Meridian cluster, or the part of it that runs in this Kubernetes cluster. Install it in a separate
# namespace, because the StatefulSets are named after the datacenters and the pods after the nodes.
image:
  repository: meridian
  # Default: the version of the chart.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The datacenters that run here. `nodes.sh secrets` (see the README) creates the Secrets of their nodes.
datacenters:
  - name: dc-a
    nodes: 3
    storage:
      # The storage class of the disks; "" selects the default class. Local SSDs are the fastest choice. The storage
      # need not be replicated, because Meridian replicates the data itself.
      class: ""
      size: 100Gi
      # Further volumes of each pod, such as {name: a, size: 4Ti, class: local-hdd, type: hdd}. They get the objects,
      # and the volume above keeps the metadata. Kubernetes can't add them to an existing StatefulSet.
      disks: []
    # Like `settings` below, for this datacenter alone.
    settings: ""
    # Where the pods run, for example a zone.
    nodeSelector: {}
    tolerations: []
    # Creates one Service for each node, so that nodes in other Kubernetes clusters can reach it. In an annotation,
    # `{node}` is replaced by the name of the node's pod.
    external:
      enabled: false
      type: LoadBalancer
      annotations: {}
      # external-dns.alpha.kubernetes.io/hostname: "{node}.example.com"

# Whether the cluster was created with `meridian init --tls`.
tls: true

# Sections that are appended to the node.toml of every node, such as [kms], [oidc] or [ldap].
settings: ""
# Secrets and ConfigMaps with the files that the settings name. Each key becomes a private file beside node.toml when a
# pod starts. It is also in /files, where it follows later changes.
files:
  secrets: []
  configMaps: []

# For the Prometheus Operator: a ServiceMonitor for each datacenter, and the alert rules.
monitoring:
  enabled: false
  rules: true
  # The labels by which your Prometheus selects them, such as {release: prometheus}.
  labels: {}
  interval: 15s
  # If the settings have [monitoring], the `name` and the `key` of the Secret with its token.
  token: {}

# The Service for clients of each datacenter.
service:
  type: ClusterIP
  annotations: {}
  s3Port: 9000
  # Whether it also has the REST port, with blobs and WebDAV, but also the console, administration and metrics.
  rest: false

# Which pods may connect to the nodes. Each list has peers of a NetworkPolicy, such as `namespaceSelector`.
networkPolicy:
  enabled: true
  # For S3. An empty list allows all.
  s3From: []
  # For the REST port, for example Prometheus. An empty list allows all if `service.rest` is set, and otherwise only
  # the nodes, the updater and `kubectl port-forward`.
  restFrom: []
  # For the ports between datacenters, if `external` is enabled. An empty list allows all; these ports need a
  # certificate of the cluster.
  datacentersFrom: []

# Turns Bucket and AccessKey resources into buckets, keys and Secrets (docs/operator.md).
operator:
  enabled: false
  # Required. It must be unique among the Kubernetes clusters that use this Meridian cluster, and must never change.
  clusterName: ""
  # A Secret with MERIDIAN_ACCESS_KEY and MERIDIAN_SECRET_KEY of the driver `clusterName`, and with `tls` also ca.pem.
  secret: meridian-operator
  # REST addresses in one datacenter. Default: the first three nodes of the first datacenter.
  endpoints: []
  # The S3 address in the Secrets. Default: the Service for clients of the first datacenter.
  s3Url: ""
  resources:
    requests: {cpu: 10m, memory: 64Mi}

resources:
  requests:
    cpu: "1"
    memory: 2Gi

# Runs each node on a different machine, because nodes on one machine fail together. Use `false` only for evaluation.
separateMachines: true

podAnnotations: {}
# Environment of the nodes, such as {name: MERIDIAN_LOG, value: debug}.
env: []

# Virtual disks and buckets as volumes (docs/csi.md). Only one release in a Kubernetes cluster can enable it.
csi:
  enabled: false
  # A Secret with MERIDIAN_ACCESS_KEY and MERIDIAN_SECRET_KEY, and with `tls` also ca.pem.
  secret: meridian-csi
  # The datacenter that has the volumes. Default: the first one.
  datacenter: ""
  storageClasses:
    - name: meridian-disk
      reclaimPolicy: Delete
      parameters: {csi.storage.k8s.io/fstype: ext4}
      # Gives the space of deleted files back.
      mountOptions: [discard]
    - name: meridian-bucket
      parameters: {kind: bucket}
  # The name of a VolumeSnapshotClass. It enables snapshots, and needs the snapshot controller of Kubernetes.
  snapshotClass: ""
  # The machines on which pods can use volumes.
  nodeSelector: {kubernetes.io/os: linux}
  kubeletDirectory: /var/lib/kubelet
  # For each volume in use. Set no memory limit for the agent: exceeding it would end all volumes of a machine.
  memoryMiB: 256
  agentResources:
    requests: {cpu: 100m, memory: 512Mi}
  sidecars:
    # Required: where the images of Kubernetes' storage group are, in the form REGISTRY/sig-storage.
    repository: ""
    tags: {provisioner: v5.2.0, attacher: v4.8.1, resizer: v1.13.2, snapshotter: v8.2.1, node-driver-registrar: v2.13.0}
