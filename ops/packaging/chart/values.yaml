image:
  # Where you have pushed the image of ops/package.
  repository: localhost/tidepool
  # Default: the chart's version.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# A Secret with the keys `store-secret` and `domain-key`, each from `openssl rand -hex 32`.
# Default: the first installation makes one. Tools that use `helm template` need their own.
existingSecret: ""

service:
  type: ClusterIP
  annotations: {}

store:
  # Before you lower it, drain and remove the last nodes with `tidepool node`.
  replicas: 3
  # Kubernetes refuses a later change. To grow a volume, edit its PersistentVolumeClaim.
  size: 100Gi
  # Default: that of the cluster.
  storageClass: null
  # With `true`, each pod needs a node of its own. With `false`, pods may share a node, whose loss
  # then stops all sandboxes. Default: `true`, but an upgrade asks you if pods share a node already.
  separateNodes: null
  # With `true`, the pods need three zones. Otherwise they only prefer different zones.
  separateZones: false
  # Allows an upgrade while a pod is down, or to at most half of the pods. Both can stop the store.
  upgradeWhileDegraded: false
  # More options of `tidepool-store run`.
  args: []
  resources:
    requests: {cpu: 250m, memory: 1Gi}
  nodeSelector: {}
  tolerations: []

host:
  # A directory of each node, best on a disk of its own.
  statePath: /var/lib/tidepool
  # The limit of all sandboxes of a node, such as 48Gi. Its pod requests that much, so that
  # Kubernetes counts them. Default: 9/16 of the node's memory, which it does not count.
  sandboxMemory: ""
  # The isolation of sandboxes that ask for none: `container`, or `vm`, which needs /dev/kvm.
  isolation: container
  # With `true`, a new node joins only if `tidepool-host --check` passes there.
  requireCheck: true
  # Public IPv4 ranges that your cluster uses for Services, pods or nodes. They count as private
  # networks. The chart adds the cluster's ServiceCIDRs. The default is GKE's range for Services.
  privateRanges: [34.118.224.0/20]
  # With `used`, a host fetches only the files of images that programs open.
  imageFetch: all
  # Ports at each node's address. With 0, there is no E2B API.
  ports: {api: 7440, metrics: 9440, e2b: 0}
  # More options and variables of `tidepool-host`, and the volumes with their files.
  args: []
  env: []
  volumes: []
  volumeMounts: []
  # For the daemon. Process images count as its memory until they are sent. A request for memory
  # replaces the request for `sandboxMemory`, so make it the sum of both.
  resources:
    requests: {cpu: 500m}
  # A kubelet that runs short evicts pods of any lower class, and admits none.
  priorityClassName: system-node-critical
  nodeSelector: {}
  tolerations: []

# The pod that makes a drain wait for the sandboxes of its node.
anchor:
  # With 0, a disruption budget makes a drain wait as long as it takes. With more, there is no
  # budget, and a drain waits at most so many seconds. AKS refuses upgrades while the budget exists.
  maxWaitSeconds: 0
