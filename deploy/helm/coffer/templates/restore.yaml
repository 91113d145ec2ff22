{{- /* A hook, so that Helm waits for the restore and prints its output. While it restores a member, none runs. */}}
{{- if has "restore" (include "coffer.backup.components" . | fromJsonArray) }}
{{- $restore := .Values.restore }}
{{- $from := $restore.from | default "" }}
{{- $usesBackup := ne $from "volume" }}
{{- $service := printf "%s-metadata" (include "coffer.fullname" .) }}
{{- $pod := printf "%s-%d" $service (int $restore.member) }}
{{- $claim := printf "data-%s" $pod }}
{{- if and $from $restore.chunks }}
{{- fail "restore.chunks needs a running cluster: clear restore.from and run `coffer member accept` first" }}
{{- end }}
{{- if ge (int $restore.member) (int .Values.metadata.members) }}
{{- fail "restore.member must be less than metadata.members" }}
{{- end }}
{{- if and $usesBackup (not $restore.keySecret) }}
{{- fail "restoring a backup requires restore.keySecret" }}
{{- end }}
{{- if eq $from "backup" }}
{{- /* The StatefulSet adopts it by name. */}}
{{- $template := include "coffer.volumeClaim" (list . "metadata") | fromYamlArray | first }}
{{- $annotations := merge (dict "helm.sh/resource-policy" "keep") ($template.metadata.annotations | default dict) }}
{{ set $template "metadata" (dict "name" $claim "namespace" .Release.Namespace "annotations" $annotations "labels" (include "coffer.labels" (list . "metadata") | fromYaml)) | toYaml }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "coffer.metadata" (list . "restore" "") | nindent 2 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    # A finished pod would keep its claims from being deleted.
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-succeeded,hook-failed
spec:
  backoffLimit: 3
  # Only a volume that is still in use (18), or a failed connection (9, 13), is worth retrying.
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes:
          containerName: restore
          operator: NotIn
          values: [9, 13, 18]
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels:
        {{- include "coffer.selector" (list . "restore") | nindent 8 }}
        {{- with mergeOverwrite (dict) .Values.commonLabels .Values.backup.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "coffer.pod" (list . "restore") | nindent 6 }}
      {{- include "coffer.scheduling" (list . "metadata") | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: restore
          {{- include "coffer.container" . | nindent 10 }}
          args:
            {{- if $from }}
            - member
            - restore
            {{- if $usesBackup }}
            - --from
            - {{ include "coffer.backup.place" . }}
            {{- with $restore.until }}
            - {{ printf "--until=%s" . | quote }}
            {{- end }}
            {{- with $restore.set }}
            - --set={{ int64 . }}
            {{- end }}
            {{- end }}
            - --address={{ $pod }}.{{ $service }}.{{ .Release.Namespace }}.svc:{{ int .Values.ports.raft }}
            {{- else }}
            - backup
            - restore-chunks
            - {{ include "coffer.backup.place" . }}
            - --enrol
            - /etc/coffer/enrol.toml
            {{- end }}
            {{- if $usesBackup }}
            - --key
            - /etc/coffer/secret/backup.key
            {{- end }}
            - --config
            - /etc/coffer/metadata.toml
          env:
            - name: COFFER_LOG
              value: {{ include "coffer.logLevel" . }}
            {{- if .Values.backup.envSecret }}
            - name: COFFER_AWS_DIR
              value: /etc/coffer-s3
            {{- end }}
            {{- with .Values.backup.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          resources:
            {{- include "coffer.resources" (list . "metadata") | nindent 12 }}
      {{- $data := empty $from | ternary (dict "emptyDir" (dict "sizeLimit" "64Mi")) (dict "persistentVolumeClaim" (dict "claimName" $claim)) }}
      {{- include "coffer.backup.volumes" (list . $data $usesBackup (ternary $restore.keySecret "" $usesBackup)) | trimPrefix "\n" | nindent 6 }}
{{- end }}
