{{- if and .Values.authority.existingSecret .Values.authority.certManager.enabled }}
{{- fail "authority.existingSecret and authority.certManager.enabled are mutually exclusive: set only one" }}
{{- end }}
{{- $certManager := .Values.authority.certManager }}
{{- if le (trimSuffix "h" $certManager.duration | int) (trimSuffix "h" $certManager.renewBefore | int) }}
{{- fail "authority.certManager.renewBefore must be shorter than authority.certManager.duration" }}
{{- end }}
{{- $full := include "coffer.fullname" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "coffer.metadata" (list . "authority" "") | nindent 2 }}
  annotations:
    {{- include "coffer.release.note" . | nindent 4 }}
spec:
  replicas: 1
  serviceName: {{ $full }}-authority
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  revisionHistoryLimit: 5
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      {{- include "coffer.selector" (list . "authority") | nindent 6 }}
  template:
    metadata:
      {{- include "coffer.podMetadata" (list . "authority") | nindent 6 }}
    spec:
      {{- include "coffer.pod" (list . "authority") | nindent 6 }}
      {{- include "coffer.scheduling" (list . "authority") | nindent 6 }}
      {{- include "coffer.spread" (list . "authority" "") | trim | nindent 6 }}
      containers:
        - name: authority
          {{- include "coffer.container" . | nindent 10 }}
          args:
            - authority
            - --config
            - /etc/coffer/authority.toml
            - --log-json
          env:
            {{- include "coffer.commonEnv" . | nindent 12 }}
            {{- with .Values.authority.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: authority
              containerPort: {{ int .Values.ports.authority }}
              protocol: TCP
            - name: health
              containerPort: {{ int .Values.ports.health }}
              protocol: TCP
          {{- include "coffer.probes" . | nindent 10 }}
          resources:
            {{- include "coffer.resources" (list . "authority") | nindent 12 }}
          volumeMounts:
            - name: config
              mountPath: /etc/coffer
              readOnly: true
            - name: data
              mountPath: /data
            {{- with .Values.authority.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- with .Values.authority.extraContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumes:
        - name: config
          projected:
            defaultMode: 0440
            sources:
              {{- include "coffer.configSource" (list . "authority" "authority.toml") | nindent 14 }}
              - secret:
                  name: {{ include "coffer.authoritySecret" . }}
                  items:
                    {{- if $certManager.enabled }}
                    - key: ca.crt
                      path: authority/ca.pem
                    - key: tls.crt
                      path: authority/issuer.pem
                    - key: tls.key
                      path: authority/ca.key
                    {{- else }}
                    - key: ca.pem
                      path: authority/ca.pem
                    - key: ca.key
                      path: authority/ca.key
                    {{- end }}
              {{- include "coffer.joinTokenSource" . | nindent 14 }}
              # Needed for bootstrap and for `authority.admitNodes`. It can be removed in between.
              - secret:
                  name: {{ include "coffer.administratorSecret" . }}
                  optional: true
                  items:
                    - key: administrator
                      path: administrator/identity
        {{- with .Values.authority.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    {{- include "coffer.volumeClaim" (list . "authority") | nindent 4 }}
{{- if $certManager.enabled }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "coffer.metadata" (list . "authority" "") | nindent 2 }}
spec:
  secretName: {{ include "coffer.authoritySecret" . }}
  commonName: {{ $full }}-authority
  isCA: true
  usages:
    - cert sign
    - crl sign
  duration: {{ $certManager.duration }}
  renewBefore: {{ $certManager.renewBefore }}
  privateKey:
    algorithm: ECDSA
    size: 256
    encoding: PKCS8
    rotationPolicy: Always
  issuerRef:
    name: {{ required "authority.certManager.issuerRef.name is required: set it to an issuer of CA certificates" $certManager.issuerRef.name | quote }}
    kind: {{ $certManager.issuerRef.kind }}
    group: {{ $certManager.issuerRef.group }}
{{- end }}
