{{- range $component := concat (list "authority" "metadata" "storage" "gateway" "test") (include "coffer.backup.components" . | fromJsonArray) }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "coffer.metadata" (list $ $component "") | nindent 2 }}
  {{- with ($.Values.serviceAccount).annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
{{- end }}
