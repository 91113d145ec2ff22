{{- $components := include "coffer.backup.components" . | fromJsonArray }}
{{- $backup := .Values.backup }}
{{- if $components }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "coffer.metadata" (list . "backup" "") | nindent 2 }}
data:
  {{- include "coffer.config.backup" . | nindent 2 }}
{{- end }}
{{- if has "backup" $components }}
{{- if not $backup.publicKeys }}
{{- fail "backup.enabled requires backup.publicKeys: run `coffer backup key FILE`" }}
{{- end }}
{{- /* Not in the schema, whose errors print the value, which may be the secret key. */}}
{{- range $backup.publicKeys }}
{{- if not (regexMatch "^coffer-backup-1-[0-9a-fA-F]{72}$" (trim .)) }}
{{- fail "backup.publicKeys must contain only public keys, as printed by `coffer backup key FILE`" }}
{{- end }}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "coffer.metadata" (list . "backup" "") | nindent 2 }}
spec:
  replicas: 1
  strategy:
    type: Recreate
  revisionHistoryLimit: 5
  selector:
    matchLabels:
      {{- include "coffer.selector" (list . "backup") | nindent 6 }}
  template:
    metadata:
      {{- include "coffer.podMetadata" (list . "backup") | nindent 6 }}
    spec:
      {{- include "coffer.pod" (list . "backup") | nindent 6 }}
      {{- with $backup.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $backup.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: backup
          {{- include "coffer.container" . | nindent 10 }}
          args:
            - backup
            - {{ include "coffer.backup.place" . }}
            - --follow
            {{- range $backup.publicKeys }}
            - --to={{ trim . }}
            {{- end }}
            {{- if $backup.chunks }}
            - --chunks
            {{- end }}
            {{- with $backup.keep }}
            - --keep={{ . }}
            {{- end }}
            - --health-listen=[::]:{{ int .Values.ports.health }}
            - --config
            - /etc/coffer/metadata.toml
            - --enrol
            - /etc/coffer/enrol.toml
            - --log-json
          env:
            {{- include "coffer.commonEnv" . | nindent 12 }}
            {{- if $backup.envSecret }}
            - name: COFFER_AWS_DIR
              value: /etc/coffer-s3
            {{- end }}
            {{- with $backup.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: health
              containerPort: {{ int .Values.ports.health }}
              protocol: TCP
          {{- include "coffer.probes" . | nindent 10 }}
          resources:
            {{- include "coffer.resources" (list . "backup") | nindent 12 }}
      {{- include "coffer.backup.volumes" (list . (dict "emptyDir" (dict "sizeLimit" "64Mi")) true "") | trimPrefix "\n" | nindent 6 }}
{{- end }}
