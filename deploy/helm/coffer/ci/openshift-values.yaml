# OpenShift assigns each namespace its own user and group IDs and rejects others. Its DNS pods listen on port 5353.
securityContext:
  runAsUser: ""
  runAsGroup: ""
  fsGroup: ""
networkPolicy:
  dns:
    ports: [53, 5353]
