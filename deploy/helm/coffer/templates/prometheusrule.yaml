{{- with .Values.monitoring.rules }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "coffer.metadata" (list $ "monitoring" "") | nindent 2 }}
    {{- range $key, $value := .labels }}
    {{- if not (hasKey $.Values.commonLabels $key) }}
    {{ $key }}: {{ $value | quote }}
    {{- end }}
    {{- end }}
spec:
  {{- $text := $.Files.Get "monitoring/rules.yaml" }}
  {{- with .runbookUrl }}
  {{- $text = replace "{{ or $externalLabels.coffer_runbooks \"docs/runbooks\" }}" (trimSuffix "/" .) $text }}
  {{- end }}
  {{- $groups := (fromYaml $text).groups }}
  {{- with $job := include "coffer.job" $ }}
  {{- /* Each release has its own copy of the rules, which must not fire for the others. */}}
  {{- $labels := printf "namespace=%q,job=%q," $.Release.Namespace $job }}
  {{- range $groups }}
  {{- range .rules }}
  {{- $expr := replace "absent(coffer_build_info{" (print "absent(coffer_build_info{" $labels) (trim .expr) }}
  {{- $_ := set . "expr" (printf "(%s) and on (job) label_replace(vector(1), \"job\", %q, \"\", \"\")" $expr $job) }}
  {{- end }}
  {{- end }}
  {{- $gateway := $.Values.gateway }}
  {{- $gateways := ternary $gateway.autoscaling.minReplicas $gateway.replicas $gateway.autoscaling.enabled }}
  {{- $expected := list }}
  {{- range $role, $count := dict "authority" 1 "gateway" $gateways "metadata" $.Values.metadata.members "storage" $.Values.storage.replicas }}
  {{- $labels := dict "namespace" $.Release.Namespace "job" $job "role" $role }}
  {{- $expected = append $expected (dict "record" "coffer:expected_servers" "expr" (printf "vector(%d)" (int $count)) "labels" $labels) }}
  {{- end }}
  {{- $groups = prepend $groups (dict "name" "coffer.release" "rules" $expected) }}
  {{- end }}
  groups:
    {{- toYaml $groups | nindent 4 }}
{{- end }}
{{- end }}
