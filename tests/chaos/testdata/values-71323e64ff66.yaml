# The README's table is made of this file by deploy/helm/make-readme: a comment directly above a key describes it.

# Replaces `coffer` in the names of the release's objects.
nameOverride: ""
# The whole beginning of the names of the release's objects, at most 40 characters.
fullnameOverride: ""
# Labels that every object and every pod gets besides the usual ones.
commonLabels: {}

image:
  # A registry host and path before the repository, such as that of a mirror without a way out. Empty: none.
  registry: ""
  # The image's name.
  repository: coffer
  # The image's tag. Empty: the chart's appVersion. There is no way to ask for `latest`.
  tag: ""
  # The image's digest, sha256 and 64 hexadecimal digits. Given, it decides and not the tag. A production release sets it.
  digest: ""
  # When nodes fetch the image.
  pullPolicy: IfNotPresent
# Names of Secrets with which nodes fetch the image, each as `name: …`.
imagePullSecrets: []

# The security context of all pods, as in Kubernetes, and of their containers, which get no capabilities and no writable root
# whatever stands here. An empty user or group, "", is left to the cluster, as OpenShift wants it.
securityContext:
  runAsUser: 65532
  runAsGroup: 65532
  runAsNonRoot: true
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

serviceAccount:
  # Annotations of the pods' service accounts.
  annotations: {}

ports:
  # The gateway's port, for clients.
  grpc: 7420
  # The metadata members' port. It stays as it was when the cluster was founded.
  raft: 7421
  # The storage nodes' port.
  chunks: 7422
  # The authority's port.
  authority: 7423
  # The storage nodes' port for clients, where storage.direct is enabled.
  direct: 7424
  # The port of health and metrics, on every pod.
  health: 9420

# What goes into the log: off, error, warn, info, debug or trace, and for single parts such as `info,coffer_gateway=debug`.
logLevel: info
# The address of an OpenTelemetry collector (OTLP over gRPC), `http://host:port`. Empty: no traces are made.
otlpEndpoint: ""

administrator:
  # A Secret of yours with the first administrator's key under `administrator`. Empty: one is made, once, in the release's Secret.
  # Later administrators come and go with `coffer admin`.
  existingSecret: ""

authority:
  # A Secret of yours with the issuing certificate and its key under `ca.pem` and `ca.key`. Empty: one is made, once.
  existingSecret: ""
  certManager:
    # Has cert-manager issue an intermediate authority. Not together with authority.existingSecret.
    enabled: false
    issuerRef:
      # The issuer's name. It has to be one that issues authorities (isCA).
      name: ""
      # Issuer or ClusterIssuer, or another kind that cert-manager knows.
      kind: Issuer
      # The issuer's API group.
      group: cert-manager.io
    # How long the intermediate authority is good for. Much longer than certificateLife.
    duration: 8760h
    # How long before its end it is renewed.
    renewBefore: 2920h
  # Whether anybody who reaches the gateway may register. Otherwise an invite is needed. Used when the cluster is founded;
  # later it is `coffer order registration`.
  openRegistration: false
  # How long the owner of a lost volume must have been silent before a new one takes its place. Empty: never by itself.
  # Used when the cluster is founded; later it is `coffer join policy`.
  replaceAfter: 10m
  # How long the certificates of pods are good for. Half of that after, they are renewed.
  certificateLife: 30d
  # Labels of the pods.
  podLabels: {}
  # Annotations of the pods.
  podAnnotations: {}
  # Which nodes the pods may run on.
  nodeSelector: {}
  # Taints the pods tolerate.
  tolerations: []
  # Where else the pods may run or not, as a pod's `affinity`.
  affinity: {}
  # The pods' priority class. Empty: none.
  priorityClassName: ""
  # The pods' runtime class. Empty: the node's default.
  runtimeClassName: ""
  # More environment variables of the container. Those that the chart sets are refused.
  extraEnv: []
  # More volumes of the pods.
  extraVolumes: []
  # Where the container has them.
  extraVolumeMounts: []
  # More containers of the pods, each with a security context and resources of its own.
  extraContainers: []
  # How long a node may take to stop a pod, in seconds.
  terminationGracePeriodSeconds: 60
  persistence:
    # The volume's size.
    size: 1Gi
    # The volume's storage class. Empty: the cluster's default.
    storageClassName: ""
    # The volume's access modes.
    accessModes:
      - ReadWriteOnce
    # The claim's annotations. Used when it is made; later it is `kubectl annotate pvc`.
    annotations: {}
  podDisruptionBudget:
    # Whether there is a budget. It lets the one pod go, or no node could be drained.
    enabled: true
  # What the container asks for and may use at most.
  resources:
    requests:
      cpu: 25m
      memory: 64Mi
    limits:
      cpu: 500m
      memory: 256Mi

metadata:
  # How many metadata members there are: 1, 3 or 5. A cluster that runs gets more by `coffer member add`, and fewer by
  # `coffer member remove`.
  members: 3
  # Timing of the group, as in the configuration file, such as `heartbeat: 300ms`. Empty: what suits one data centre.
  timing: {}
  # Whether pods are kept apart: soft (if there is room), hard (one per node) or none.
  antiAffinity: soft
  # Labels of the pods.
  podLabels: {}
  # Annotations of the pods.
  podAnnotations: {}
  # Which nodes the pods may run on.
  nodeSelector: {}
  # Taints the pods tolerate.
  tolerations: []
  # Where else the pods may run or not, as a pod's `affinity`. It is added to what antiAffinity says.
  affinity: {}
  # How the pods are spread, as a pod's `topologySpreadConstraints`. Each takes the place of what antiAffinity says about its
  # topology key. Without a labelSelector it counts the pods of this role.
  topologySpreadConstraints: []
  # The pods' priority class. Empty: none.
  priorityClassName: ""
  # The pods' runtime class. Empty: the node's default.
  runtimeClassName: ""
  # More environment variables of the container. Those that the chart sets are refused.
  extraEnv: []
  # More volumes of the pods.
  extraVolumes: []
  # Where the container has them.
  extraVolumeMounts: []
  # More containers of the pods, each with a security context and resources of its own.
  extraContainers: []
  # How long a node may take to stop a pod, in seconds.
  terminationGracePeriodSeconds: 60
  # How long a pod must have been ready before the next one is replaced, in seconds.
  minReadySeconds: 5
  persistence:
    # Each volume's size.
    size: 10Gi
    # The volumes' storage class. Empty: the cluster's default.
    storageClassName: ""
    # The volumes' access modes.
    accessModes:
      - ReadWriteOnce
    # The claims' annotations. Used when they are made; later it is `kubectl annotate pvc`.
    annotations: {}
  podDisruptionBudget:
    # Whether evictions are limited.
    enabled: true
    # How many pods may be evicted at a time. A majority of the members has to stay.
    maxUnavailable: 1
  # What the container asks for and may use at most.
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
    limits:
      cpu: "2"
      memory: 1Gi

storage:
  # How many storage nodes there are, in all zones together. A cluster that runs gets more by `coffer node add`, and fewer
  # by `coffer node drain`.
  replicas: 3
  # Zones (values of the node label topology.kubernetes.io/zone), each with a StatefulSet of its own and the same number of
  # nodes. Empty: one StatefulSet, and the scheduler spreads its pods.
  zones: []
  # With zones: those whose pods an upgrade replaces. The others keep what they run, because the StatefulSets of several
  # zones would not wait for each other. NOTES.txt has the commands that go from zone to zone.
  updateZones: []
  # How much each storage node offers to keep, such as 90Gi. Empty: nine tenths of persistence.size.
  capacity: ""
  # Of how much a node is to keep compared with the others. Double the size, double the weight. Used when the cluster is
  # founded; later it is `coffer node set`.
  weight: 1
  # How long it takes at least to read everything back once and check it. Empty: the program's default.
  scrubEvery: ""
  # How fast it is read at most, such as 20MiB. Empty: the program's default.
  scrubBytesPerSecond: ""
  # How often it is looked whether segments are worth compacting. Empty: the program's default.
  compactEvery: ""
  # How much of a segment has to be dead for it to be compacted, in percent. 0: the program's default.
  compactDeadPercent: 0
  # How fast what is still good is written anew at most, such as 20MiB. Empty: the program's default.
  compactBytesPerSecond: ""
  direct:
    # Whether clients that reach the storage nodes bring chunks to them, past the gateway.
    enabled: false
    # Who may connect to them, as NetworkPolicy peers. Empty: anybody.
    clients: []
  # Whether pods are kept apart: soft (if there is room), hard (one per node) or none.
  antiAffinity: soft
  # Labels of the pods.
  podLabels: {}
  # Annotations of the pods.
  podAnnotations: {}
  # Which nodes the pods may run on.
  nodeSelector: {}
  # Taints the pods tolerate.
  tolerations: []
  # Where else the pods may run or not, as a pod's `affinity`. It is added to what antiAffinity says.
  affinity: {}
  # How the pods are spread, as a pod's `topologySpreadConstraints`. Each takes the place of what antiAffinity says about its
  # topology key. Without a labelSelector it counts the pods of this role.
  topologySpreadConstraints: []
  # The pods' priority class. Empty: none.
  priorityClassName: ""
  # The pods' runtime class. Empty: the node's default.
  runtimeClassName: ""
  # More environment variables of the container. Those that the chart sets are refused.
  extraEnv: []
  # More volumes of the pods.
  extraVolumes: []
  # Where the container has them.
  extraVolumeMounts: []
  # More containers of the pods, each with a security context and resources of its own.
  extraContainers: []
  # How long a node may take to stop a pod, in seconds.
  terminationGracePeriodSeconds: 60
  # How long a pod must have been ready before the next one is replaced, in seconds.
  minReadySeconds: 5
  persistence:
    # Each volume's size, in Mi, Gi or Ti.
    size: 100Gi
    # The volumes' storage class. Empty: the cluster's default.
    storageClassName: ""
    # The volumes' access modes.
    accessModes:
      - ReadWriteOnce
    # The claims' annotations. Used when they are made; later it is `kubectl annotate pvc`.
    annotations: {}
  podDisruptionBudget:
    # Whether pods are evicted one at a time only, and only while all others are ready.
    enabled: true
  # What the container asks for and may use at most.
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
    limits:
      cpu: "2"
      memory: 1Gi

gateway:
  # How many gateways there are without autoscaling. With it, the values of gateway.autoscaling say how many.
  replicas: 2
  # More DNS names under which clients reach the gateway. Its certificates carry them. `localhost`, the Service's names and
  # the hosts of ingress.hosts and gatewayApi.tlsRoute.hostnames are always in.
  names: []
  # How many bytes of chunks may be under way at a time, such as 96MiB. Empty: the program's default.
  inFlightBytes: ""
  # Networks of proxies for HTTP before the gateway, such as 10.0.0.0/8. Their x-forwarded-for says where a request
  # came from, which attempts to log in are counted by.
  trustedProxies: []
  # Origins of web pages that may call the gateway from a browser, by gRPC-Web, such as https://files.example.org. Empty: none may.
  webOrigins: []
  autoscaling:
    # Whether the number of gateways follows their use of the processor.
    enabled: true
    # The fewest gateways.
    minReplicas: 2
    # The most gateways.
    maxReplicas: 6
    # The average use of the processor that is aimed at, in percent of what the container asks for.
    targetCPUUtilizationPercentage: 75
  service:
    # ClusterIP, NodePort or LoadBalancer.
    type: ClusterIP
    # Annotations of the Service.
    annotations: {}
    # The port on every node, with NodePort and LoadBalancer. 0: one that is free.
    nodePort: 0
    # With LoadBalancer: its class. Empty: the cluster's default.
    loadBalancerClass: ""
    # With LoadBalancer: networks that may connect, each as address/bits.
    loadBalancerSourceRanges: []
    # With NodePort and LoadBalancer: Cluster, or Local, which keeps clients' addresses.
    externalTrafficPolicy: Cluster
  # The limit of a gateway's scratch volume, which has its certificate and the cluster's descriptor.
  scratchSize: 64Mi
  # Whether pods are kept apart: soft (if there is room), hard (one per node) or none.
  antiAffinity: soft
  # Labels of the pods.
  podLabels: {}
  # Annotations of the pods.
  podAnnotations: {}
  # Which nodes the pods may run on.
  nodeSelector: {}
  # Taints the pods tolerate.
  tolerations: []
  # Where else the pods may run or not, as a pod's `affinity`. It is added to what antiAffinity says.
  affinity: {}
  # How the pods are spread, as a pod's `topologySpreadConstraints`. Each takes the place of what antiAffinity says about its
  # topology key. Without a labelSelector it counts the pods of this role.
  topologySpreadConstraints: []
  # The pods' priority class. Empty: none.
  priorityClassName: ""
  # The pods' runtime class. Empty: the node's default.
  runtimeClassName: ""
  # More environment variables of the container. Those that the chart sets are refused.
  extraEnv: []
  # More volumes of the pods.
  extraVolumes: []
  # Where the container has them.
  extraVolumeMounts: []
  # More containers of the pods, each with a security context and resources of its own.
  extraContainers: []
  # How long a node may take to stop a pod, in seconds.
  terminationGracePeriodSeconds: 60
  # How long a pod must have been ready before the next one is replaced, in seconds.
  minReadySeconds: 5
  podDisruptionBudget:
    # Whether evictions are limited. With a single gateway they are not, because no node could be drained otherwise.
    enabled: true
    # How many gateways have to stay.
    minAvailable: 1
  # What the container asks for and may use at most.
  resources:
    requests:
      cpu: 200m
      memory: 256Mi
    limits:
      cpu: "2"
      memory: 1Gi

upgrade:
  # What an administrator confirms after a refusal, in its words: pods that may be down during an upgrade, and values of
  # the founding that are changed in the cluster already.
  confirmed: []

secrets:
  # What the container of the Job that makes the release's Secret asks for and may use at most.
  resources:
    requests:
      cpu: 25m
      memory: 64Mi
    limits:
      cpu: 500m
      memory: 128Mi
  # Which nodes the Job's pod and that of `helm test` may run on.
  nodeSelector: {}
  # Taints they tolerate.
  tolerations: []

test:
  # What the container of `helm test` asks for and may use at most.
  resources:
    requests:
      cpu: 50m
      memory: 128Mi
    limits:
      cpu: "1"
      memory: 512Mi

network:
  # Families of the Services' addresses, IPv4 and IPv6. Empty: the cluster's default.
  ipFamilies: []
  # SingleStack, PreferDualStack or RequireDualStack. Empty: the cluster's default.
  ipFamilyPolicy: ""

networkPolicy:
  # Whether the release's pods refuse all connections but those that the program needs.
  enabled: true
  # Who may connect to the gateway, as NetworkPolicy peers. Empty: anybody. The release's own pods always may.
  clients: []
  # Who may ask for health and metrics, as NetworkPolicy peers. Empty: anybody. Probes come from the nodes.
  healthClients: []
  dns:
    # Where name servers are, as NetworkPolicy peers. Empty: anywhere.
    to: []
    # Ports of the name servers' pods.
    ports:
      - 53
  apiServer:
    # Where the cluster's API server is, as NetworkPolicy peers. Empty: anywhere. Only the Job that makes the Secret goes there.
    to: []
    # Ports of the API server, both before and behind its Service. microk8s has 16443 behind it, minikube 8443.
    ports:
      - 443
      - 6443
  telemetry:
    # Where the collector of otlpEndpoint is, as NetworkPolicy peers. Empty: anywhere, on the port that otlpEndpoint names.
    to: []

ingress:
  # Whether an Ingress leads to the gateway.
  enabled: false
  # The class. Empty: the cluster's default.
  className: ""
  # Annotations of the Ingress. What makes a controller pass TLS through, or speak gRPC over TLS to the gateway, goes here.
  annotations: {}
  # Host names. With passthrough the gateway's certificates carry them.
  hosts: []
  tls:
    # passthrough: the client sees the gateway's certificate. reencrypt: it sees that of tls.secretName.
    mode: passthrough
    # With reencrypt: a Secret with the certificate for the hosts.
    secretName: ""

gatewayApi:
  grpcRoute:
    # Whether a GRPCRoute leads to the gateway. The Gateway ends TLS; see backendTls for the way from there on.
    enabled: false
    # Gateways the route belongs to.
    parentRefs: []
    # Host names.
    hostnames: []
    # Annotations of the route.
    annotations: {}
  backendTls:
    # A ConfigMap of yours with the trusted certificate under `ca.crt`, with which the Gateway checks the gateway's. Empty: no BackendTLSPolicy is made.
    caConfigMap: ""
    # The version of BackendTLSPolicy that the cluster has.
    apiVersion: v1
  tlsRoute:
    # Whether a TLSRoute leads to the gateway. TLS passes through it.
    enabled: false
    # The version of TLSRoute that the cluster has.
    apiVersion: v1alpha2
    # Gateways the route belongs to.
    parentRefs: []
    # Host names. The gateway's certificates carry them.
    hostnames: []
    # Annotations of the route.
    annotations: {}

monitoring:
  # Whether pods carry the annotations prometheus.io/scrape, port and path.
  annotations: false
  podMonitor:
    # Whether a PodMonitor of the Prometheus operator is made.
    enabled: false
    # Labels by which the operator finds it.
    labels: {}
    # How often metrics are read.
    interval: 30s
    # How long that may take.
    scrapeTimeout: 10s
    # Changes of the targets' labels, as in a PodMonitor.
    relabelings: []
    # Changes of the metrics' labels, as in a PodMonitor.
    metricRelabelings: []
  serviceMonitor:
    # Whether a ServiceMonitor of the Prometheus operator is made, for those that find no PodMonitors, and a Service for it.
    enabled: false
    # Labels by which the operator finds it.
    labels: {}
    # How often metrics are read.
    interval: 30s
    # How long that may take.
    scrapeTimeout: 10s
    # Changes of the targets' labels, as in a ServiceMonitor.
    relabelings: []
    # Changes of the metrics' labels, as in a ServiceMonitor.
    metricRelabelings: []
  rules:
    # Whether a PrometheusRule of the Prometheus operator is made, with the alerts of docs/runbooks.
    enabled: false
    # Labels by which the operator finds it.
    labels: {}
  dashboards:
    # Whether ConfigMaps with boards for Grafana are made.
    enabled: false
    # Labels by which Grafana's sidecar finds them.
    labels:
      grafana_dashboard: "1"
