{{- $gateway := .Values.gateway }}
{{- if and $gateway.autoscaling.enabled (ne (int $gateway.replicas) 2) }}
{{- fail "gateway.replicas has no effect with autoscaling: set gateway.autoscaling.minReplicas, or gateway.autoscaling.enabled=false" }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "coffer.metadata" (list . "gateway" "") | nindent 2 }}
spec:
  {{- if not $gateway.autoscaling.enabled }}
  replicas: {{ int $gateway.replicas }}
  {{- end }}
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 0
      maxSurge: 1
  minReadySeconds: {{ int $gateway.minReadySeconds }}
  revisionHistoryLimit: 5
  selector:
    matchLabels:
      {{- include "coffer.selector" (list . "gateway") | nindent 6 }}
  template:
    metadata:
      {{- include "coffer.podMetadata" (list . "gateway") | nindent 6 }}
    spec:
      {{- include "coffer.pod" (list . "gateway") | nindent 6 }}
      {{- include "coffer.scheduling" (list . "gateway") | nindent 6 }}
      {{- include "coffer.spread" (list . "gateway" "") | trim | nindent 6 }}
      containers:
        - name: gateway
          {{- include "coffer.container" . | nindent 10 }}
          args:
            - gateway
            - --config
            - /etc/coffer/gateway.toml
            - --enrol
            - /etc/coffer/enrol.toml
            - --log-json
          env:
            # Defaults for commands run in the pod: kubectl exec … -- coffer status
            - name: HOME
              value: /data
            - name: COFFER_SERVER
              value: localhost:{{ int .Values.ports.grpc }}
            - name: COFFER_CA
              value: /etc/coffer/trust/ca.pem
            {{- include "coffer.commonEnv" . | nindent 12 }}
            {{- with .Values.gateway.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: grpc
              containerPort: {{ int .Values.ports.grpc }}
              protocol: TCP
            - name: health
              containerPort: {{ int .Values.ports.health }}
              protocol: TCP
          {{- include "coffer.probes" . | nindent 10 }}
          # Keep serving until every node has removed this pod from the Service's endpoints.
          lifecycle:
            preStop:
              sleep:
                seconds: 5
          resources:
            {{- include "coffer.resources" (list . "gateway") | nindent 12 }}
          volumeMounts:
            - name: config
              mountPath: /etc/coffer
              readOnly: true
            - name: data
              mountPath: /data
            {{- with .Values.gateway.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- with .Values.gateway.extraContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumes:
        - name: config
          projected:
            defaultMode: 0440
            sources:
              {{- include "coffer.configSource" (list . "gateway" "gateway.toml" "enrol.toml") | nindent 14 }}
              {{- include "coffer.trustSource" . | nindent 14 }}
              {{- include "coffer.joinTokenSource" . | nindent 14 }}
        - name: data
          emptyDir:
            sizeLimit: {{ $gateway.scratchSize }}
        {{- with .Values.gateway.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- if $gateway.autoscaling.enabled }}
{{- if gt (int $gateway.autoscaling.minReplicas) (int $gateway.autoscaling.maxReplicas) }}
{{- fail "gateway.autoscaling.minReplicas must not exceed gateway.autoscaling.maxReplicas" }}
{{- end }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  {{- include "coffer.metadata" (list . "gateway" "") | nindent 2 }}
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: {{ include "coffer.fullname" . }}-gateway
  minReplicas: {{ int $gateway.autoscaling.minReplicas }}
  maxReplicas: {{ int $gateway.autoscaling.maxReplicas }}
  metrics:
    - type: Resource
      resource:
        name: cpu
        target:
          type: Utilization
          averageUtilization: {{ int $gateway.autoscaling.targetCPUUtilizationPercentage }}
{{- end }}
