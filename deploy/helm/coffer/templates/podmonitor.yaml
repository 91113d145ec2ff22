{{- $monitoring := .Values.monitoring }}
{{- if $monitoring.podMonitor.enabled }}
{{- if ($monitoring.serviceMonitor).enabled }}
{{- fail "monitoring.podMonitor.enabled and monitoring.serviceMonitor.enabled would scrape every pod twice: set only one" }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "coffer.monitorMetadata" (list . $monitoring.podMonitor) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "coffer.releaseSelector" . | nindent 6 }}
  podTargetLabels:
    - app.kubernetes.io/component
  podMetricsEndpoints:
    - {{- include "coffer.scrape" $monitoring.podMonitor | nindent 6 }}
{{- end }}
