# Two storage nodes in each of three zones; gateways are behind a network load balancer.
metadata:
  members: 5
  antiAffinity: hard
  priorityClassName: system-cluster-critical
storage:
  replicas: 6
  zones: [zone-a, zone-b, zone-c]
  updateZones: [zone-a]
  capacity: 80Gi
  scrubEvery: 14d
  scrubBytesPerSecond: 40MiB
  compactEvery: 2h
  compactDeadPercent: 40
  compactBytesPerSecond: 40MiB
  nodeSelector:
    disks: large
  tolerations:
    - key: storage
      operator: Equal
      value: "true"
      effect: NoSchedule
gateway:
  names: [files.example.org]
  inFlightBytes: 192MiB
  service:
    type: LoadBalancer
    externalTrafficPolicy: Local
    loadBalancerSourceRanges: [192.0.2.0/24]
  autoscaling:
    minReplicas: 3
    maxReplicas: 9
  podDisruptionBudget:
    minAvailable: 2
monitoring:
  podMonitor:
    enabled: true
    labels:
      release: prometheus
  rules:
    enabled: true
    labels:
      release: prometheus
  dashboards:
    enabled: true
otlpEndpoint: http://collector.telemetry.svc:4317
