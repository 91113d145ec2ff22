{{- $name := printf "%s-gateway" (include "coffer.fullname" .) }}
{{- with .Values.gatewayApi.grpcRoute }}
{{- if .enabled }}
{{- if not .parentRefs }}{{ fail "gatewayApi.grpcRoute.parentRefs must list at least one Gateway" }}{{ end }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: GRPCRoute
metadata:
  {{- include "coffer.metadata" (list $ "gateway" "") | nindent 2 }}
  {{- with .annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  parentRefs:
    {{- toYaml .parentRefs | nindent 4 }}
  {{- with .hostnames }}
  hostnames:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  rules:
    - backendRefs:
        - name: {{ $name }}
          port: {{ int $.Values.ports.grpc }}
{{- end }}
{{- end }}
{{- with .Values.gatewayApi.backendTls }}
{{- if .caConfigMap }}
---
apiVersion: gateway.networking.k8s.io/{{ .apiVersion }}
kind: BackendTLSPolicy
metadata:
  {{- include "coffer.metadata" (list $ "gateway" "") | nindent 2 }}
spec:
  targetRefs:
    - group: ""
      kind: Service
      name: {{ $name }}
  validation:
    hostname: {{ $name }}.{{ $.Release.Namespace }}.svc
    caCertificateRefs:
      - group: ""
        kind: ConfigMap
        name: {{ .caConfigMap | quote }}
{{- end }}
{{- end }}
{{- with .Values.gatewayApi.tlsRoute }}
{{- if .enabled }}
{{- if not .parentRefs }}{{ fail "gatewayApi.tlsRoute.parentRefs must list at least one Gateway" }}{{ end }}
{{- if not .hostnames }}{{ fail "gatewayApi.tlsRoute.hostnames must list at least one host, because TLS passthrough routes by host name" }}{{ end }}
---
apiVersion: gateway.networking.k8s.io/{{ .apiVersion }}
kind: TLSRoute
metadata:
  {{- include "coffer.metadata" (list $ "gateway" "") | nindent 2 }}
  {{- with .annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  parentRefs:
    {{- toYaml .parentRefs | nindent 4 }}
  hostnames:
    {{- toYaml .hostnames | nindent 4 }}
  rules:
    - backendRefs:
        - name: {{ $name }}
          port: {{ int $.Values.ports.grpc }}
{{- end }}
{{- end }}
