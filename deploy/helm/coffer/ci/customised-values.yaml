# Site customisation: pod placement, extra certificates and variables, and a ServiceMonitor.
securityContext:
  runAsUser: 10001
  fsGroupChangePolicy: Always
serviceAccount:
  annotations:
    example.org/owner: storage-team
authority:
  affinity: &affinity
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms:
          - matchExpressions: [{key: disks, operator: In, values: [fast]}]
          - matchExpressions: [{key: disks, operator: In, values: [slow]}]
metadata:
  affinity: *affinity
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: DoNotSchedule
  persistence:
    annotations: &annotations
      example.org/backup: weekly
storage:
  zones: [zone-a, zone-b, zone-c]
  affinity: *affinity
  persistence:
    annotations: *annotations
gateway:
  antiAffinity: none
  affinity:
    podAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 10
          podAffinityTerm:
            labelSelector:
              matchLabels:
                app: portal
            topologyKey: kubernetes.io/hostname
  runtimeClassName: gvisor
  extraEnv:
    - name: SSL_CERT_FILE
      value: /etc/company/ca.pem
    - name: NODE_NAME
      valueFrom:
        fieldRef:
          fieldPath: spec.nodeName
  extraVolumes:
    - name: company
      configMap:
        name: company-authorities
  extraVolumeMounts:
    - name: company
      mountPath: /etc/company
      readOnly: true
  extraContainers:
    - name: proxy
      image: registry.example.org/proxy:1.2@sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
      imagePullPolicy: Always
      securityContext:
        allowPrivilegeEscalation: false
        capabilities:
          drop: [ALL]
        readOnlyRootFilesystem: true
      resources:
        requests: {cpu: 10m, memory: 16Mi}
        limits: {cpu: 100m, memory: 64Mi}
      livenessProbe: &probe
        tcpSocket:
          port: 8443
      readinessProbe: *probe
monitoring:
  serviceMonitor:
    enabled: true
    labels:
      release: prometheus
    relabelings:
      - targetLabel: cluster
        replacement: files
