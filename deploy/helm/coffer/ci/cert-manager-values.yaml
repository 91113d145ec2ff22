# An intermediate CA from cert-manager, and TLS passthrough with the Gateway API.
authority:
  certManager:
    enabled: true
    issuerRef:
      name: company-root
      kind: ClusterIssuer
administrator:
  existingSecret: coffer-administrator
gatewayApi:
  tlsRoute:
    enabled: true
    parentRefs:
      - name: public
        namespace: gateways
        sectionName: tls
    hostnames: [files.example.org]
