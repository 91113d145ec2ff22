{{- range $port := tuple "grpc" "raft" "chunks" "authority" "direct" }}
{{- if eq (int (get $.Values.ports $port)) (int $.Values.ports.health) }}
{{- fail (printf "ports.%s and ports.health must differ" $port) }}
{{- end }}
{{- end }}
{{- if and .Values.storage.direct.enabled (eq (int .Values.ports.direct) (int .Values.ports.chunks)) }}
{{- fail "ports.direct and ports.chunks must differ" }}
{{- end }}
{{- if and (eq .Values.network.ipFamilyPolicy "SingleStack") (gt (len .Values.network.ipFamilies) 1) }}
{{- fail "network.ipFamilies lists two families, but network.ipFamilyPolicy is SingleStack: list one, or use a dual-stack policy" }}
{{- end }}
{{- $ports := .Values.ports }}
{{- $service := .Values.gateway.service }}
apiVersion: v1
kind: Service
metadata:
  {{- include "coffer.metadata" (list . "gateway" "") | nindent 2 }}
  {{- with $service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $service.type }}
  {{- if .Values.gateway.console }}
  # Uploads and download links exist in one gateway only.
  sessionAffinity: ClientIP
  {{- end }}
  {{- include "coffer.ipFamilies" . | trim | nindent 2 }}
  {{- if ne $service.type "ClusterIP" }}
  externalTrafficPolicy: {{ $service.externalTrafficPolicy }}
  {{- end }}
  {{- if eq $service.type "LoadBalancer" }}
  {{- with $service.loadBalancerClass }}
  loadBalancerClass: {{ . | quote }}
  {{- end }}
  {{- with $service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- end }}
  selector:
    {{- include "coffer.selector" (list . "gateway") | nindent 4 }}
  ports:
    - name: grpc
      port: {{ int $ports.grpc }}
      targetPort: grpc
      protocol: TCP
      {{- if and (ne $service.type "ClusterIP") $service.nodePort }}
      nodePort: {{ int $service.nodePort }}
      {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "coffer.metadata" (list . "authority" "") | nindent 2 }}
spec:
  type: ClusterIP
  {{- include "coffer.ipFamilies" . | trim | nindent 2 }}
  publishNotReadyAddresses: true
  selector:
    {{- include "coffer.selector" (list . "authority") | nindent 4 }}
  ports:
    - name: authority
      port: {{ int $ports.authority }}
      targetPort: authority
      protocol: TCP
---
apiVersion: v1
kind: Service
metadata:
  {{- include "coffer.metadata" (list . "metadata" "") | nindent 2 }}
spec:
  type: ClusterIP
  clusterIP: None
  {{- include "coffer.ipFamilies" . | trim | nindent 2 }}
  publishNotReadyAddresses: true
  selector:
    {{- include "coffer.selector" (list . "metadata") | nindent 4 }}
  ports:
    - name: raft
      port: {{ int $ports.raft }}
      targetPort: raft
      protocol: TCP
{{- range $set := include "coffer.storageSets" . | fromJsonArray }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "coffer.metadata" (list $ "storage" $set.suffix) | nindent 2 }}
spec:
  type: ClusterIP
  clusterIP: None
  {{- include "coffer.ipFamilies" $ | trim | nindent 2 }}
  publishNotReadyAddresses: true
  selector:
    {{- include "coffer.selector" (list $ "storage") | nindent 4 }}
    {{- with $set.zone }}
    coffer/zone: {{ . | quote }}
    {{- end }}
  ports:
    - name: chunks
      port: {{ int $ports.chunks }}
      targetPort: chunks
      protocol: TCP
    {{- if $.Values.storage.direct.enabled }}
    - name: direct
      port: {{ int $ports.direct }}
      targetPort: direct
      protocol: TCP
    {{- end }}
{{- end }}
