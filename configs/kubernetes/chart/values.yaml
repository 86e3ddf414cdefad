# docs/admin/kubernetes.md explains these values.

image:
  # Where you pushed the result of 'make image'.
  repository: muster
  tag: latest
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Mount images lazily. With false, nodes share their pulls through the mirror and containerd unpacks them.
snapshotter: true

# Images that each node fetches, from peers if possible, before its pod is ready.
prestage:
  images: []
  # A Secret of type kubernetes.io/dockerconfigjson in this namespace, for private images.
  pullSecret: ""
  # After this time the pod is ready anyway, and fetching continues.
  timeout: 10m

# If nodes register with this taint, it is removed when their pod is ready, or when they are older than the timeout.
startupTaint:
  key: startup-taint.cluster-autoscaler.kubernetes.io/muster
  timeout: 10m

# The agent's settings, as in configs/agent.yaml.
config:
  mirror:
    listen: 127.0.0.1:746
  agent:
    metrics: 127.0.0.1:9464
  containerd:
    # Keep this at or below kubelet's imageGCLowThresholdPercent.
    disk-limit: 80
  network:
    # MetalLB uses the agent's default port, 7946.
    gossip-port: 7466
# A Secret of type kubernetes.io/dockerconfigjson in this namespace, for the repository in config.index.location.
# Without it, agents use kubelet's credential providers.
indexSecret: ""
# The agent's environment, such as HTTPS_PROXY. Any user of a node can read it.
env: {}

monitoring:
  # Serve the metrics of the agent and of the pod on the nodes' addresses, without authentication.
  scrape: false
  # The pod's port. The agent's is that of config.agent.metrics.
  podPort: 7468
  # For the Prometheus Operator: a PodMonitor, which implies scrape, and a PrometheusRule.
  podMonitor: false
  alerts: false
  # A ConfigMap for Grafana's sidecar.
  dashboards: false
  # Labels by which Prometheus and Grafana select these objects.
  labels: {}

# Limit the issuer's traffic. The other pods use their nodes' network, to which no NetworkPolicy applies.
networkPolicy:
  enabled: false
  # The source addresses of nodes, as CIDRs; with an overlay network, also those of their tunnels. Empty: any.
  nodeNetworks: []
  apiServerPorts: [443, 6443]

containerd:
  config: /etc/containerd/config.toml
  unit: containerd.service

# The program is installed as bin/muster in this directory of each node.
installDir: /opt/muster
# A node that has had no pod of the DaemonSet for this long removes muster.
uninstallAfter: 10m
# A node on which muster has not worked for this long returns to containerd's own snapshotter, until muster works again.
failOpenAfter: 2m

# The DaemonSet. The agent runs outside its pod, so these resources do not include it.
nodeSelector:
  kubernetes.io/os: linux
affinity: {}
tolerations:
  - operator: Exists
priorityClassName: system-node-critical
maxUnavailable: 10%
probePort: 7467
resources:
  requests: {cpu: 10m, memory: 64Mi}

issuer:
  port: 7465
  certificateLifetime: 30d
  nodeSelector:
    kubernetes.io/os: linux
  # In addition to the startup taint.
  tolerations:
    - {key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule}
    - {key: CriticalAddonsOnly, operator: Exists}
  priorityClassName: system-cluster-critical
  resources:
    requests: {cpu: 10m, memory: 64Mi}

# Include the Namespace, for 'helm template'. With 'helm install', use --create-namespace instead.
createNamespace: false
