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
  size: 100Gi
  # Default: that of the cluster.
  storageClass: null
  # More options of `tidepool-store run`.
  args: []
  resources:
    requests: {cpu: 250m, memory: 1Gi}
  nodeSelector: {}
  tolerations: []

host:
  # A directory of each node.
  statePath: /var/lib/tidepool
  # The limit of all sandboxes of a node, such as 48Gi. Its pod requests that much, so that
  # Kubernetes counts them. Default: 9/16 of the node's memory, which it does not count.
  sandboxMemory: ""
  # With `used`, a host fetches only the files of images that programs open.
  imageFetch: all
  # Ports at each node's address. With 0, there is no E2B API.
  ports: {api: 7440, metrics: 9440, e2b: 0}
  # More options and variables of `tidepool-host`, and the volumes with their files.
  args: []
  env: []
  volumes: []
  volumeMounts: []
  # For the daemon. Process images count as its memory until they are sent.
  resources:
    requests: {cpu: 500m}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
