{{- range $component := tuple "authority" "metadata" "storage" }}
{{- $budget := (index $.Values $component).podDisruptionBudget }}
{{- if $budget.enabled }}
{{- $unavailable := int (get $budget "maxUnavailable" | default 1) }}
{{- if and (eq $component "metadata") (gt $unavailable (max 1 (div (int $.Values.metadata.members) 2))) }}
{{- fail (printf "metadata.podDisruptionBudget.maxUnavailable (%d) would leave no majority of the %d members: lower it" $unavailable (int $.Values.metadata.members)) }}
{{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "coffer.metadata" (list $ $component "") | nindent 2 }}
spec:
  maxUnavailable: {{ $unavailable }}
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels:
      {{- include "coffer.selector" (list $ $component) | nindent 6 }}
{{- end }}
{{- end }}
{{- $gateway := .Values.gateway }}
{{- $fewest := int (ternary $gateway.autoscaling.minReplicas $gateway.replicas $gateway.autoscaling.enabled) }}
{{- if and $gateway.podDisruptionBudget.enabled (gt $fewest 1) }}
{{- if ge (int $gateway.podDisruptionBudget.minAvailable) $fewest }}
{{- fail (printf "gateway.podDisruptionBudget.minAvailable (%d) must be less than the number of gateways (%d), or nodes cannot be drained" (int $gateway.podDisruptionBudget.minAvailable) $fewest) }}
{{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "coffer.metadata" (list . "gateway" "") | nindent 2 }}
spec:
  minAvailable: {{ int $gateway.podDisruptionBudget.minAvailable }}
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "coffer.selector" (list . "gateway") | nindent 6 }}
{{- end }}
