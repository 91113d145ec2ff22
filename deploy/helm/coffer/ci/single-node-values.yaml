# A cluster on one node: one member, one gateway and no anti-affinity.
# Two storage nodes: two copies of every chunk.
metadata:
  members: 1
  antiAffinity: none
  persistence:
    size: 1Gi
storage:
  replicas: 2
  antiAffinity: none
  persistence:
    size: 2Gi
gateway:
  replicas: 1
  antiAffinity: none
  autoscaling:
    enabled: false
