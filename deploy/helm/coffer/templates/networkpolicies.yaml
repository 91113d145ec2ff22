{{- if .Values.networkPolicy.enabled }}
{{- $policy := .Values.networkPolicy }}
{{- $ports := .Values.ports }}
{{- $backup := include "coffer.backup.components" . | fromJsonArray }}
{{- /* Each server and its callers. Both ingress and egress rules derive from this table; the ports match the Services. */}}
{{- $flows := list
  (dict "server" "gateway" "port" $ports.grpc "callers" (list "gateway" "authority" "test" "secrets"))
  (dict "server" "metadata" "port" $ports.raft "callers" (concat (list "metadata" "storage" "gateway" "authority") $backup))
  (dict "server" "storage" "port" $ports.chunks "callers" (concat (list "gateway" "storage" "metadata" "authority") $backup))
  (dict "server" "authority" "port" $ports.authority "callers" (concat (list "metadata" "storage" "gateway") $backup))
}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "coffer.metadata" (list . "default-deny" "") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "coffer.releaseSelector" . | nindent 6 }}
  policyTypes:
    - Ingress
    - Egress
{{- range $component := concat (list "authority" "metadata" "storage" "gateway" "test") $backup }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "coffer.metadata" (list $ $component "") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "coffer.selector" (list $ $component) | nindent 6 }}
  policyTypes:
    - Ingress
    - Egress
  {{- if has $component (list "test" "restore") }}
  ingress: []
  {{- else }}
  ingress:
    - ports:
        - protocol: TCP
          port: {{ int $ports.health }}
      {{- with $policy.healthClients }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- if and (eq $component "storage") $.Values.storage.direct.enabled }}
    - ports:
        - protocol: TCP
          port: {{ int $ports.direct }}
      {{- with $.Values.storage.direct.clients }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- end }}
    {{- range $flow := $flows }}
    {{- if eq $flow.server $component }}
    - ports:
        - protocol: TCP
          port: {{ int $flow.port }}
      {{- if or (ne $component "gateway") $policy.clients }}
      from:
        - podSelector:
            matchLabels:
              {{- include "coffer.releaseSelector" $ | nindent 14 }}
            matchExpressions:
              - key: app.kubernetes.io/component
                operator: In
                values:
                  {{- toYaml $flow.callers | nindent 18 }}
        {{- if eq $component "gateway" }}
        {{- toYaml $policy.clients | nindent 8 }}
        {{- end }}
      {{- end }}
    {{- end }}
    {{- end }}
  {{- end }}
  egress:
    {{- include "coffer.dnsEgress" $ | nindent 4 }}
    {{- range $flow := $flows }}
    {{- if has $component $flow.callers }}
    - ports:
        - protocol: TCP
          port: {{ int $flow.port }}
      to:
        - podSelector:
            matchLabels:
              {{- include "coffer.selector" (list $ $flow.server) | nindent 14 }}
    {{- end }}
    {{- end }}
    {{- if and (has $component $backup) $.Values.backup.bucket }}
    - ports:
        {{- range ($policy.s3).ports | default (list 443) }}
        - protocol: TCP
          port: {{ int . }}
        {{- end }}
      {{- with ($policy.s3).to }}
      to:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- end }}
    {{- if and $.Values.otlpEndpoint (not (has $component (list "test" "restore"))) }}
    - ports:
        - protocol: TCP
          port: {{ regexFind "[0-9]+/?$" $.Values.otlpEndpoint | trimSuffix "/" | int }}
      {{- with $policy.telemetry.to }}
      to:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- end }}
{{- end }}
{{- end }}

{{- define "coffer.dnsEgress" -}}
- ports:
    {{- range .Values.networkPolicy.dns.ports }}
    - protocol: UDP
      port: {{ int . }}
    - protocol: TCP
      port: {{ int . }}
    {{- end }}
  {{- with .Values.networkPolicy.dns.to }}
  to:
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end -}}
