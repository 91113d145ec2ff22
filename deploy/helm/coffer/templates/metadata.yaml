{{- $service := printf "%s-metadata" (include "coffer.fullname" .) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "coffer.metadata" (list . "metadata" "") | nindent 2 }}
spec:
  replicas: {{ empty (.Values.restore).from | ternary (int .Values.metadata.members) 0 }}
  serviceName: {{ $service }}
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  minReadySeconds: {{ int .Values.metadata.minReadySeconds }}
  revisionHistoryLimit: 5
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      {{- include "coffer.selector" (list . "metadata") | nindent 6 }}
  template:
    metadata:
      {{- include "coffer.podMetadata" (list . "metadata") | nindent 6 }}
    spec:
      {{- include "coffer.pod" (list . "metadata") | nindent 6 }}
      {{- include "coffer.scheduling" (list . "metadata") | nindent 6 }}
      {{- include "coffer.spread" (list . "metadata" "") | trim | nindent 6 }}
      containers:
        - name: metadata
          {{- include "coffer.container" . | nindent 10 }}
          args:
            - metadata
            - --config
            - /etc/coffer/metadata.toml
            - --enrol
            - /etc/coffer/enrol.toml
            - --log-json
          env:
            {{- include "coffer.podEnv" (list . $service .Values.ports.raft) | nindent 12 }}
            - name: COFFER_METADATA__REPLACES
              value: {{ printf "$(POD_NAME).%s.%s.svc:%d" $service .Release.Namespace (int .Values.ports.raft) | quote }}
            {{- include "coffer.commonEnv" . | nindent 12 }}
            {{- with .Values.metadata.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: raft
              containerPort: {{ int .Values.ports.raft }}
              protocol: TCP
            - name: health
              containerPort: {{ int .Values.ports.health }}
              protocol: TCP
          {{- include "coffer.probes" . | nindent 10 }}
          resources:
            {{- include "coffer.resources" (list . "metadata") | nindent 12 }}
          volumeMounts:
            - name: config
              mountPath: /etc/coffer
              readOnly: true
            - name: data
              mountPath: /data
            {{- with .Values.metadata.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- with .Values.metadata.extraContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumes:
        - name: config
          projected:
            defaultMode: 0440
            sources:
              {{- include "coffer.configSource" (list . "metadata" "metadata.toml" "enrol.toml") | nindent 14 }}
              {{- include "coffer.trustSource" . | nindent 14 }}
              - secret:
                  name: {{ include "coffer.secret" . }}
                  items:
                    - key: join-token
                      path: secret/join-token
                    - key: opaque.setup
                      path: secret/opaque.setup
        {{- with .Values.metadata.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    {{- include "coffer.volumeClaim" (list . "metadata") | nindent 4 }}
