# An IPv6-only cluster behind a Gateway that terminates TLS and re-encrypts.
network:
  ipFamilies: [IPv6]
  ipFamilyPolicy: SingleStack
gateway:
  service:
    type: NodePort
    nodePort: 30420
gatewayApi:
  grpcRoute:
    enabled: true
    parentRefs:
      - name: public
    hostnames: [files.example.org]
  backendTls:
    caConfigMap: coffer-ca
