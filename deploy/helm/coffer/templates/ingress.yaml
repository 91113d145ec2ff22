{{- if .Values.ingress.enabled }}
{{- $ingress := .Values.ingress }}
{{- if not $ingress.hosts }}{{ fail "ingress.hosts must list at least one host" }}{{ end }}
{{- $nginx := dict "passthrough" (dict "nginx.ingress.kubernetes.io/ssl-passthrough" "true") "reencrypt" (dict "nginx.ingress.kubernetes.io/backend-protocol" "GRPCS") }}
{{- if .Values.gateway.console }}
{{- /* The controller bypasses the Service's affinity, and its access log would contain download links. */}}
{{- $_ := mergeOverwrite $nginx.reencrypt (dict "nginx.ingress.kubernetes.io/upstream-hash-by" "$binary_remote_addr" "nginx.ingress.kubernetes.io/enable-access-log" "false") }}
{{- end }}
{{- $annotations := $ingress.annotations }}
{{- if eq $ingress.className "nginx" }}
{{- $annotations = mergeOverwrite (dict) (get $nginx $ingress.tls.mode) $ingress.annotations }}
{{- end }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  {{- include "coffer.metadata" (list . "gateway" "") | nindent 2 }}
  {{- with $annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ . | quote }}
  {{- end }}
  {{- if eq $ingress.tls.mode "reencrypt" }}
  tls:
    - secretName: {{ required "ingress.tls.secretName is required when ingress.tls.mode is reencrypt: set it to a Secret with the hosts' certificate" $ingress.tls.secretName | quote }}
      hosts:
        {{- toYaml $ingress.hosts | nindent 8 }}
  {{- end }}
  rules:
    {{- range $ingress.hosts }}
    - host: {{ . | quote }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: {{ include "coffer.fullname" $ }}-gateway
                port:
                  name: grpc
    {{- end }}
{{- end }}
