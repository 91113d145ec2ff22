# No tracing or scrape annotations; only one network can reach health and metrics. An Ingress terminates TLS.
monitoring:
  annotations: false
  podMonitor:
    enabled: false
otlpEndpoint: ""
logLevel: warn
networkPolicy:
  healthClients:
    - ipBlock:
        cidr: 10.0.0.0/16
ingress:
  enabled: true
  className: nginx
  hosts: [files.example.org]
  tls:
    mode: reencrypt
    secretName: files-example-org
