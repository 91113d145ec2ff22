{{- with .Values.monitoring.dashboards }}
{{- if .enabled }}
{{- $labels := .labels | default (dict "grafana_dashboard" "1") }}
{{- $suffix := .suffix }}
{{- range $board := list "overview" "raft" "security" "storage" }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "coffer.metadata" (list $ (printf "board-%s" $board) "") | nindent 2 }}
    {{- range $key, $value := $labels }}
    {{- if not (hasKey $.Values.commonLabels $key) }}
    {{ $key }}: {{ $value | quote }}
    {{- end }}
    {{- end }}
data:
  {{- $text := $.Files.Get (printf "monitoring/boards/%s.json" $board) }}
  {{- $name := print "coffer-" $board }}
  {{- with $suffix }}
  {{- $text = replace (printf "\"uid\": %q" $name) (printf "\"uid\": \"%s-%s\"" $name .) $text }}
  {{- $text = replace "\"title\": \"Coffer / " (printf "\"title\": \"Coffer %s / " .) $text }}
  {{- $name = print $name "-" . }}
  {{- end }}
  {{ $name }}.json: |
    {{- $text | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}
