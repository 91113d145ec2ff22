# Pulls images from a mirror by digest, and uses existing Secrets.
image:
  registry: mirror.example.org:5000/coffer
  digest: sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
imagePullSecrets:
  - name: mirror
administrator:
  existingSecret: coffer-administrator
authority:
  existingSecret: coffer-authority
networkPolicy:
  clients:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: teams
    - ipBlock:
        cidr: 192.0.2.0/24
        except: [192.0.2.128/25]
  dns:
    to:
      - namespaceSelector:
          matchLabels:
            kubernetes.io/metadata.name: kube-system
  apiServer:
    to:
      - ipBlock:
          cidr: 10.0.0.1/32
    ports: [6443]
monitoring:
  annotations: true
