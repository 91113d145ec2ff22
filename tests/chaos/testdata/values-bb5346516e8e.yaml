# The comment directly above a key is its description in README.md. Run deploy/helm/make-readme after changing one.

# Replaces `coffer` in object names.
nameOverride: ""
# Full prefix of object names, at most 40 characters.
fullnameOverride: ""
# Extra labels for all objects and pods.
commonLabels: {}

image:
  # Registry host and path, such as an air-gapped mirror.
  registry: ""
  # Image name.
  repository: coffer
  # Image tag; `latest` is rejected. Empty: the chart's appVersion.
  tag: ""
  # Image digest (`sha256:…`), which overrides the tag. Set it in production.
  digest: ""
  # Image pull policy.
  pullPolicy: IfNotPresent
# Pull secrets, each as `name: …`.
imagePullSecrets: []

# Pod and container security context. Set a user or group to "" to let the cluster assign it.
securityContext:
  runAsUser: 65532
  runAsGroup: 65532
  runAsNonRoot: true
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

serviceAccount:
  # Service account annotations.
  annotations: {}

ports:
  # Gateway port.
  grpc: 7420
  # Metadata port. Fixed at bootstrap.
  raft: 7421
  # Storage node port.
  chunks: 7422
  # Authority port.
  authority: 7423
  # Storage node port for `storage.direct`.
  direct: 7424
  # Health and metrics port.
  health: 9420

# `off`, `error`, `warn`, `info`, `debug` or `trace`, optionally per module: `info,coffer_gateway=debug`.
logLevel: info
# OTLP/gRPC collector, as `http://host:port`. Empty: no tracing.
otlpEndpoint: ""

administrator:
  # Secret with the first administrator's key in `administrator`. Empty: generated. Add others with `coffer admin`.
  existingSecret: ""

authority:
  # Secret with the CA in `ca.pem` and `ca.key`. Empty: generated.
  existingSecret: ""
  certManager:
    # Have cert-manager issue and renew an intermediate CA. Excludes `authority.existingSecret`.
    enabled: false
    issuerRef:
      # Issuer name. It must issue CA certificates.
      name: ""
      # Issuer kind, such as `ClusterIssuer`.
      kind: Issuer
      # Issuer API group.
      group: cert-manager.io
    # CA lifetime. Keep it well above `certificateLife`.
    duration: 8760h
    # Renew the CA this long before expiry.
    renewBefore: 2920h
  # Allow registration without an invite. After bootstrap, use `coffer cluster set registration`. Upgrades reject
  # `false` while registration is open.
  openRegistration: false
  # How long a server must be unreachable before a pod with a new volume replaces it. Empty: never. After bootstrap, use
  # `coffer cluster auto-replace`.
  replaceAfter: 10m
  # Add new storage pods to the cluster with the administrator's key. False: run `coffer node add`.
  admitNodes: true
  # Lifetime of pod certificates. Pods renew them at least every ten minutes.
  certificateLife: 30d
  # Pod labels.
  podLabels: {}
  # Pod annotations.
  podAnnotations: {}
  # Node selector.
  nodeSelector: {}
  # Tolerations.
  tolerations: []
  # Affinity rules, added to the chart's own.
  affinity: {}
  # Priority class.
  priorityClassName: ""
  # Runtime class.
  runtimeClassName: ""
  # Extra environment variables. Those the chart sets are rejected.
  extraEnv: []
  # Extra volumes.
  extraVolumes: []
  # Extra volume mounts.
  extraVolumeMounts: []
  # Sidecars, each with its own security context and resources.
  extraContainers: []
  # Shutdown grace period.
  terminationGracePeriodSeconds: 60
  persistence:
    # Volume size, in Mi, Gi or Ti.
    size: 1Gi
    # Storage class. Empty: the cluster default.
    storageClassName: ""
    # Volume access modes.
    accessModes:
      - ReadWriteOnce
    # Annotations for new claims. For existing ones, use `kubectl annotate pvc`.
    annotations: {}
  podDisruptionBudget:
    # Create a disruption budget. It allows evicting the single pod.
    enabled: true
  # Resource requests and limits.
  resources:
    requests:
      cpu: 25m
      memory: 64Mi
    limits:
      cpu: 500m
      memory: 256Mi

metadata:
  # Number of members: 1, 3 or 5. Resizing also needs `coffer member add` or `remove`.
  members: 3
  # Raft timing: `heartbeat`, `electionMin`, `electionMax`, `tick` and `stepDown` (camelCase, unlike the configuration
  # file), such as `heartbeat: 300ms`. Defaults suit one data centre.
  timing: {}
  # Spread pods across nodes: `soft` (preferred), `hard` (required) or `none`.
  antiAffinity: soft
  # Pod labels.
  podLabels: {}
  # Pod annotations.
  podAnnotations: {}
  # Node selector.
  nodeSelector: {}
  # Tolerations.
  tolerations: []
  # Affinity rules, added to the chart's own.
  affinity: {}
  # Spread constraints. Each replaces the chart's own for its topology key. `labelSelector` defaults to this role's
  # pods.
  topologySpreadConstraints: []
  # Priority class.
  priorityClassName: ""
  # Runtime class.
  runtimeClassName: ""
  # Extra environment variables. Those the chart sets are rejected.
  extraEnv: []
  # Extra volumes.
  extraVolumes: []
  # Extra volume mounts.
  extraVolumeMounts: []
  # Sidecars, each with its own security context and resources.
  extraContainers: []
  # Shutdown grace period.
  terminationGracePeriodSeconds: 60
  # Time a pod must be ready before a rollout continues.
  minReadySeconds: 5
  persistence:
    # Volume size, in Mi, Gi or Ti.
    size: 10Gi
    # Storage class. Empty: the cluster default.
    storageClassName: ""
    # Volume access modes.
    accessModes:
      - ReadWriteOnce
    # Annotations for new claims. For existing ones, use `kubectl annotate pvc`.
    annotations: {}
  podDisruptionBudget:
    # Create a disruption budget.
    enabled: true
    # Concurrent evictions. A majority must remain.
    maxUnavailable: 1
  # Resource requests and limits.
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
    limits:
      cpu: "2"
      memory: 1Gi

storage:
  # Total number of storage nodes. Before lowering it, run `coffer node drain` and `remove`.
  replicas: 3
  # Values of `topology.kubernetes.io/zone`. Each gets a StatefulSet with an equal share of the nodes. Empty: one
  # StatefulSet.
  zones: []
  # Zones whose pods an upgrade replaces. List one at a time.
  updateZones: []
  # Capacity per node, such as 90Gi. Empty: 90% of `persistence.size`.
  capacity: ""
  # Each node's relative share of the data. After bootstrap, use `coffer node set`.
  weight: 1
  # Minimum duration of a full scrub. Empty: 7d.
  scrubEvery: ""
  # Scrub rate limit. Empty: 20MiB.
  scrubBytesPerSecond: ""
  # Compaction check interval. Empty: 1h.
  compactEvery: ""
  # Percentage of dead data at which a segment is compacted. 0: 50.
  compactDeadPercent: 0
  # Compaction rate limit. Empty: 20MiB.
  compactBytesPerSecond: ""
  # How long purged chunks are kept for restores, space permitting. Empty: 7d.
  keepPurged: ""
  direct:
    # Let clients transfer chunks directly, bypassing gateways.
    enabled: false
    # NetworkPolicy peers allowed to do so. Empty: all.
    clients: []
  # Spread pods across nodes: `soft` (preferred), `hard` (required) or `none`.
  antiAffinity: soft
  # Pod labels.
  podLabels: {}
  # Pod annotations.
  podAnnotations: {}
  # Node selector.
  nodeSelector: {}
  # Tolerations.
  tolerations: []
  # Affinity rules, added to the chart's own.
  affinity: {}
  # Spread constraints. Each replaces the chart's own for its topology key. `labelSelector` defaults to this role's
  # pods.
  topologySpreadConstraints: []
  # Priority class.
  priorityClassName: ""
  # Runtime class.
  runtimeClassName: ""
  # Extra environment variables. Those the chart sets are rejected.
  extraEnv: []
  # Extra volumes.
  extraVolumes: []
  # Extra volume mounts.
  extraVolumeMounts: []
  # Sidecars, each with its own security context and resources.
  extraContainers: []
  # Shutdown grace period.
  terminationGracePeriodSeconds: 60
  # Time a pod must be ready before a rollout continues.
  minReadySeconds: 5
  persistence:
    # Volume size, in Mi, Gi or Ti.
    size: 100Gi
    # Storage class. Empty: the cluster default.
    storageClassName: ""
    # Volume access modes.
    accessModes:
      - ReadWriteOnce
    # Annotations for new claims. For existing ones, use `kubectl annotate pvc`.
    annotations: {}
  podDisruptionBudget:
    # Allow one eviction at a time, while all other pods are ready.
    enabled: true
  # Resource requests and limits.
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
    limits:
      cpu: "2"
      memory: 1Gi

gateway:
  # Number of gateways when autoscaling is off.
  replicas: 2
  # Extra DNS names for gateway certificates. `localhost`, the Service and TLS passthrough hosts are always included.
  names: []
  # Limit on chunk data in flight. Empty: 96MiB.
  inFlightBytes: ""
  # Proxy networks, such as 10.0.0.0/8, whose `x-forwarded-for` is trusted for login rate limits.
  trustedProxies: []
  # Origins allowed to use gRPC-Web, such as https://files.example.org.
  webOrigins: []
  # Serve the web console to users in gateway custody, and keep each client address on one gateway.
  console: false
  autoscaling:
    # Scale on CPU usage.
    enabled: true
    # Minimum gateways.
    minReplicas: 2
    # Maximum gateways.
    maxReplicas: 6
    # Target CPU usage, relative to the request.
    targetCPUUtilizationPercentage: 75
  service:
    # `ClusterIP`, `NodePort` or `LoadBalancer`.
    type: ClusterIP
    # Service annotations.
    annotations: {}
    # Node port. 0: assigned automatically.
    nodePort: 0
    # Load balancer class.
    loadBalancerClass: ""
    # CIDR ranges allowed through the load balancer.
    loadBalancerSourceRanges: []
    # `Cluster`, or `Local` to preserve client addresses.
    externalTrafficPolicy: Cluster
  # Size limit of the volume for the certificate and descriptor.
  scratchSize: 64Mi
  # Spread pods across nodes: `soft` (preferred), `hard` (required) or `none`.
  antiAffinity: soft
  # Pod labels.
  podLabels: {}
  # Pod annotations.
  podAnnotations: {}
  # Node selector.
  nodeSelector: {}
  # Tolerations.
  tolerations: []
  # Affinity rules, added to the chart's own.
  affinity: {}
  # Spread constraints. Each replaces the chart's own for its topology key. `labelSelector` defaults to this role's
  # pods.
  topologySpreadConstraints: []
  # Priority class.
  priorityClassName: ""
  # Runtime class.
  runtimeClassName: ""
  # Extra environment variables. Those the chart sets are rejected.
  extraEnv: []
  # Extra volumes.
  extraVolumes: []
  # Extra volume mounts.
  extraVolumeMounts: []
  # Sidecars, each with its own security context and resources.
  extraContainers: []
  # Shutdown grace period.
  terminationGracePeriodSeconds: 60
  # Time a pod must be ready before a rollout continues.
  minReadySeconds: 5
  podDisruptionBudget:
    # Create a disruption budget. Ignored for a single gateway.
    enabled: true
    # Gateways that must stay available.
    minAvailable: 1
  # Resource requests and limits.
  resources:
    requests:
      cpu: 200m
      memory: 256Mi
    limits:
      cpu: "2"
      memory: 1Gi

backup:
  # Run a pod that backs up every change within ten seconds.
  enabled: false
  # Public keys from `coffer backup key`. Each can restore the backup.
  publicKeys: []
  # Claim of the volume that holds the backup. Excludes `backup.bucket`.
  existingClaim: ""
  # S3 location of the backup, as `s3://BUCKET/PREFIX`.
  bucket: ""
  # Secret with the `AWS_*` variables for the bucket.
  envSecret: ""
  # Also copy the chunks, so that the cluster can be rebuilt on empty volumes.
  chunks: false
  # How far back a restore can go. Empty: 7d.
  keep: ""
  # Pod labels.
  podLabels: {}
  # Pod annotations.
  podAnnotations: {}
  # Node selector.
  nodeSelector: {}
  # Tolerations.
  tolerations: []
  # Extra environment variables, also for the restore Job.
  extraEnv: []
  # Extra volumes, also for the restore Job.
  extraVolumes: []
  # Extra volume mounts, also for the restore Job.
  extraVolumeMounts: []
  # Resource requests and limits.
  resources:
    requests:
      cpu: 50m
      memory: 128Mi
    limits:
      cpu: "1"
      memory: 512Mi

restore:
  # Stop all members and restore one from the `backup`, or from its own `volume`. Empty: normal operation.
  from: ""
  # Number of that member's pod.
  member: 0
  # Secret with the secret backup key in `backup.key`.
  keySecret: ""
  # The time to restore, such as `2026-12-01 14:00Z`, or `chunks`. Empty: the latest.
  until: ""
  # Copy the backup's chunks to the storage nodes, after `coffer member accept`.
  chunks: false

upgrade:
  # Overrides printed by a rejected upgrade: pods that may be down, or bootstrap values you have already changed. Each
  # applies once.
  confirmed: []

secrets:
  # Resources of the hook Job.
  resources:
    requests:
      cpu: 25m
      memory: 64Mi
    limits:
      cpu: 500m
      memory: 128Mi
  # Node selector for the hook and test Jobs.
  nodeSelector: {}
  # Tolerations for the hook and test Jobs.
  tolerations: []

test:
  # Resources of `helm test`.
  resources:
    requests:
      cpu: 50m
      memory: 128Mi
    limits:
      cpu: "1"
      memory: 512Mi

network:
  # Service IP families: `IPv4`, `IPv6`.
  ipFamilies: []
  # `SingleStack`, `PreferDualStack` or `RequireDualStack`.
  ipFamilyPolicy: ""

networkPolicy:
  # Deny all traffic that Coffer does not need.
  enabled: true
  # Peers allowed to reach gateways, besides the release's pods. Empty: all.
  clients: []
  # Peers allowed to read health and metrics. Probes come from the nodes. Empty: all.
  healthClients: []
  dns:
    # DNS server peers. Empty: all.
    to: []
    # DNS pod ports.
    ports:
      - 53
  apiServer:
    # API server peers, for the hook Job. Empty: all.
    to: []
    # API server Service and target ports. MicroK8s uses 16443, minikube 8443.
    ports:
      - 443
      - 6443
  s3:
    # Peers of `backup.bucket`. Empty: all.
    to: []
    # Its ports.
    ports:
      - 443
  telemetry:
    # Collector peers, on the `otlpEndpoint` port. Empty: all.
    to: []

ingress:
  # Create an Ingress.
  enabled: false
  # Ingress class.
  className: ""
  # Ingress annotations, such as for TLS passthrough.
  annotations: {}
  # Host names.
  hosts: []
  tls:
    # `passthrough`, or `reencrypt` to terminate TLS at the Ingress.
    mode: passthrough
    # Certificate Secret for `reencrypt`.
    secretName: ""

gatewayApi:
  grpcRoute:
    # Create a GRPCRoute (TLS termination). See `backendTls`.
    enabled: false
    # Parent Gateways.
    parentRefs: []
    # Host names.
    hostnames: []
    # Route annotations.
    annotations: {}
  backendTls:
    # ConfigMap with Coffer's CA in `ca.crt`. Empty: no BackendTLSPolicy.
    caConfigMap: ""
    # BackendTLSPolicy API version.
    apiVersion: v1
  tlsRoute:
    # Create a TLSRoute (TLS passthrough).
    enabled: false
    # TLSRoute API version.
    apiVersion: v1alpha2
    # Parent Gateways.
    parentRefs: []
    # Host names.
    hostnames: []
    # Route annotations.
    annotations: {}

monitoring:
  # Add `prometheus.io` scrape annotations to pods.
  annotations: false
  podMonitor:
    # Create a PodMonitor.
    enabled: false
    # Labels that the Prometheus Operator selects.
    labels: {}
    # Scrape interval.
    interval: 30s
    # Scrape timeout.
    scrapeTimeout: 10s
    # Target relabelling rules.
    relabelings: []
    # Metric relabelling rules.
    metricRelabelings: []
  serviceMonitor:
    # Create a ServiceMonitor and its Service instead.
    enabled: false
    # Labels that the Prometheus Operator selects.
    labels: {}
    # Scrape interval.
    interval: 30s
    # Scrape timeout.
    scrapeTimeout: 10s
    # Target relabelling rules.
    relabelings: []
    # Metric relabelling rules.
    metricRelabelings: []
  rules:
    # Create a PrometheusRule with the alerts.
    enabled: false
    # Labels that the Prometheus Operator selects.
    labels: {}
    # Address of the runbooks directory, for `runbook_url`. Empty: a relative path.
    runbookUrl: ""
  dashboards:
    # Create ConfigMaps with Grafana dashboards.
    enabled: false
    # Labels that Grafana's sidecar selects.
    labels:
      grafana_dashboard: "1"
    # Added to the dashboards' UIDs and titles, so that several releases can each install them.
    suffix: ""
