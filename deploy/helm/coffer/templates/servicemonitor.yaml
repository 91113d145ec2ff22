{{- $monitor := .Values.monitoring.serviceMonitor }}
{{- if ($monitor).enabled }}
{{- /* As with a PodMonitor, the job label includes the namespace: dashboards and alerts treat each job as one cluster. */}}
{{- $job := dict "sourceLabels" (list "__meta_kubernetes_namespace" "__meta_kubernetes_service_name") "separator" "/" "targetLabel" "job" }}
{{- $monitor = set (deepCopy $monitor) "relabelings" (prepend ($monitor.relabelings | default list) $job) }}
# One Service covers all roles, so that they form one job. It is separate from the gateway Service, so that exposing the
# gateway does not expose metrics.
apiVersion: v1
kind: Service
metadata:
  {{- include "coffer.metadata" (list . "monitoring" "") | nindent 2 }}
spec:
  type: ClusterIP
  clusterIP: None
  {{- include "coffer.ipFamilies" . | trim | nindent 2 }}
  # Scrape unready pods too.
  publishNotReadyAddresses: true
  selector:
    {{- include "coffer.releaseSelector" . | nindent 4 }}
  ports:
    - name: health
      port: {{ int .Values.ports.health }}
      targetPort: health
      protocol: TCP
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "coffer.monitorMetadata" (list . $monitor) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "coffer.selector" (list . "monitoring") | nindent 6 }}
  podTargetLabels:
    - app.kubernetes.io/component
  endpoints:
    - {{- include "coffer.scrape" $monitor | nindent 6 }}
{{- end }}
