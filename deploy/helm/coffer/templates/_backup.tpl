{{/* What the backup's pod and the restore Job share. */}}

{{/* Which of the two exist, as JSON. Also fills in defaults, which `helm upgrade --reuse-values` omits. */}}
{{- define "coffer.backup.components" -}}
{{- $resources := dict "requests" (dict "cpu" "50m" "memory" "128Mi") "limits" (dict "cpu" "1" "memory" "512Mi") -}}
{{- $defaults := dict "resources" $resources "podLabels" (dict) "podAnnotations" (dict) -}}
{{- $_ := set .Values "backup" (mergeOverwrite $defaults (.Values.backup | default dict)) -}}
{{- $restores := or (.Values.restore).from (.Values.restore).chunks -}}
{{- /* The Job may need the backup's volume. */ -}}
{{- $restores | empty | ternary (.Values.backup.enabled | empty | ternary (list) (list "backup")) (list "restore") | toJson -}}
{{- end -}}

{{- define "coffer.backup.place" -}}
{{- if eq (empty .Values.backup.bucket) (empty .Values.backup.existingClaim) -}}
{{- fail "set either backup.bucket or backup.existingClaim" -}}
{{- end -}}
{{- .Values.backup.bucket | default "/backup/coffer" | quote -}}
{{- end -}}

{{/* A member's configuration, for a process that is not one. It gets a gateway's certificate. */}}
{{- define "coffer.config.backup" -}}
metadata.toml: |
  listen = "[::]:{{ int .Values.ports.health }}"
  data_dir = "/data/member"
  descriptor = "/data/enrolled/descriptor"
  layout = "/data/enrolled/layout"
  opaque_setup = "/etc/coffer/secret/opaque.setup"
  {{- include "coffer.config.tls" . | nindent 2 }}
enrol.toml: |
  {{- include "coffer.config.enrol" . | nindent 2 }}
  names = ["localhost"]
{{- end -}}

{{/* The last keys of a container, followed by the pod's volumes. Takes (list . dataVolume usesBackup keySecret). */}}
{{- define "coffer.backup.volumes" -}}
{{- $ := index . 0 -}}
{{- $backup := ternary $.Values.backup (dict) (index . 2) }}
    volumeMounts:
      - name: config
        mountPath: /etc/coffer
        readOnly: true
      - name: data
        mountPath: /data
      {{- if $backup.existingClaim }}
      - name: backup
        mountPath: /backup
      {{- end }}
      {{- with $backup.extraVolumeMounts }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
      {{- if $backup.envSecret }}
      - name: s3
        mountPath: /etc/coffer-s3
        readOnly: true
      {{- end }}
volumes:
  {{- with $backup.envSecret }}
  - name: s3
    projected:
      defaultMode: 0440
      sources:
        - secret:
            name: {{ . }}
  {{- end }}
  - name: config
    projected:
      defaultMode: 0440
      sources:
        {{- include "coffer.configSource" (list $ "backup" "metadata.toml" "enrol.toml") | nindent 8 }}
        {{- include "coffer.trustSource" $ | nindent 8 }}
        - secret:
            name: {{ include "coffer.secret" $ }}
            items:
              - key: join-token
                path: secret/join-token
              - key: opaque.setup
                path: secret/opaque.setup
        {{- with index . 3 }}
        - secret:
            name: {{ . }}
            items:
              - key: backup.key
                path: secret/backup.key
        {{- end }}
  - name: data
    {{- index . 1 | toYaml | nindent 4 }}
  {{- with $backup.existingClaim }}
  - name: backup
    persistentVolumeClaim:
      claimName: {{ . }}
  {{- end }}
  {{- with $backup.extraVolumes }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end -}}
