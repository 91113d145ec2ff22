{{- range $set := include "coffer.storageSets" . | fromJsonArray }}
{{- $service := printf "%s-storage%s" (include "coffer.fullname" $) $set.suffix }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "coffer.metadata" (list $ "storage" $set.suffix) | nindent 2 }}
spec:
  replicas: {{ int $set.replicas }}
  serviceName: {{ $service }}
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
    {{- if and $set.zone (not (has $set.zone $.Values.storage.updateZones)) }}
    # StatefulSets roll out independently, so hold this one back until storage.updateZones lists its zone.
    rollingUpdate:
      partition: {{ int $set.replicas }}
    {{- end }}
  minReadySeconds: {{ int $.Values.storage.minReadySeconds }}
  revisionHistoryLimit: 5
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      {{- include "coffer.selector" (list $ "storage") | nindent 6 }}
      {{- with $set.zone }}
      coffer/zone: {{ . | quote }}
      {{- end }}
  template:
    metadata:
      {{- include "coffer.podMetadata" (list $ "storage" (ternary (dict "coffer/zone" $set.zone) (dict) (ne $set.zone ""))) | nindent 6 }}
    spec:
      {{- include "coffer.pod" (list $ "storage") | nindent 6 }}
      {{- include "coffer.scheduling" (list $ "storage") | nindent 6 }}
      {{- include "coffer.spread" (list $ "storage" $set.zone) | trim | nindent 6 }}
      containers:
        - name: storage
          {{- include "coffer.container" $ | nindent 10 }}
          args:
            - storage
            - --config
            - /etc/coffer/storage.toml
            - --enrol
            - /etc/coffer/enrol.toml
            - --log-json
          env:
            {{- include "coffer.podEnv" (list $ $service $.Values.ports.chunks) | nindent 12 }}
            - name: COFFER_STORAGE__ADVERTISE
              value: {{ printf "$(POD_NAME).%s.%s.svc:%d" $service $.Release.Namespace (int $.Values.ports.chunks) | quote }}
            {{- if $.Values.storage.direct.enabled }}
            - name: COFFER_STORAGE__CLIENTS__ADVERTISE
              value: {{ printf "$(POD_NAME).%s.%s.svc:%d" $service $.Release.Namespace (int $.Values.ports.direct) | quote }}
            {{- end }}
            # A pod may replace only the node with its own address, never another unreachable one.
            - name: COFFER_STORAGE__REPLACES
              value: {{ printf "$(POD_NAME).%s.%s.svc:%d" $service $.Release.Namespace (int $.Values.ports.chunks) | quote }}
            {{- with $set.zone }}
            - name: COFFER_STORAGE__ZONE
              value: {{ . | quote }}
            - name: COFFER_ENROL__ZONE
              value: {{ . | quote }}
            {{- end }}
            {{- include "coffer.commonEnv" $ | nindent 12 }}
            {{- with $.Values.storage.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: chunks
              containerPort: {{ int $.Values.ports.chunks }}
              protocol: TCP
            {{- if $.Values.storage.direct.enabled }}
            - name: direct
              containerPort: {{ int $.Values.ports.direct }}
              protocol: TCP
            {{- end }}
            - name: health
              containerPort: {{ int $.Values.ports.health }}
              protocol: TCP
          {{- include "coffer.probes" $ | nindent 10 }}
          resources:
            {{- include "coffer.resources" (list $ "storage") | nindent 12 }}
          volumeMounts:
            - name: config
              mountPath: /etc/coffer
              readOnly: true
            - name: data
              mountPath: /data
            {{- with $.Values.storage.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- with $.Values.storage.extraContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumes:
        - name: config
          projected:
            defaultMode: 0440
            sources:
              {{- include "coffer.configSource" (list $ "storage" "storage.toml" "enrol.toml") | nindent 14 }}
              {{- include "coffer.trustSource" $ | nindent 14 }}
              {{- include "coffer.joinTokenSource" $ | nindent 14 }}
        {{- with $.Values.storage.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    {{- include "coffer.volumeClaim" (list $ "storage") | nindent 4 }}
{{- end }}
