{{- /* Outlives `helm uninstall`, like the volumes, so that a reinstall over them is checked as an upgrade is. */}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "coffer.metadata" (list . "authority" "-founding") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
    {{- include "coffer.release.note" . | nindent 4 }}
