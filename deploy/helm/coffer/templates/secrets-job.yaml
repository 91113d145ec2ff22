{{- /* Looks before anything is changed whether that takes a cluster or its data away, and makes the release's Secret unless it
exists. It belongs to no release and outlives this one. */}}
{{- $name := printf "%s-secrets" (include "coffer.fullname" .) }}
{{- $hook := `helm.sh/hook: pre-install,pre-upgrade
helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded` }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "coffer.metadata" (list . "secrets" "") | nindent 2 }}
  annotations:
    {{- $hook | nindent 4 }}
    helm.sh/hook-weight: "-20"
    {{- with (.Values.serviceAccount).annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "coffer.metadata" (list . "secrets" "") | nindent 2 }}
  annotations:
    {{- $hook | nindent 4 }}
    helm.sh/hook-weight: "-20"
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ include "coffer.secret" . | quote }}]
    verbs: [get]
  # What is there of an earlier release.
  - apiGroups: [""]
    resources: [persistentvolumeclaims, pods]
    verbs: [list]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ printf "%s-authority-founding" (include "coffer.fullname" .) | quote }}]
    verbs: [get]
  - apiGroups: [apps]
    resources: [statefulsets]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "coffer.metadata" (list . "secrets" "") | nindent 2 }}
  annotations:
    {{- $hook | nindent 4 }}
    helm.sh/hook-weight: "-15"
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
    namespace: {{ .Release.Namespace }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "coffer.metadata" (list . "secrets" "") | nindent 2 }}
  annotations:
    {{- $hook | nindent 4 }}
    helm.sh/hook-weight: "-15"
spec:
  podSelector:
    matchLabels:
      {{- include "coffer.selector" (list . "secrets") | nindent 6 }}
  policyTypes:
    - Ingress
    - Egress
  ingress: []
  egress:
    {{- include "coffer.dnsEgress" . | nindent 4 }}
    - ports:
        - protocol: TCP
          port: {{ int .Values.ports.grpc }}
      to:
        - podSelector:
            matchLabels:
              {{- include "coffer.selector" (list . "gateway") | nindent 14 }}
    - ports:
        {{- range .Values.networkPolicy.apiServer.ports }}
        - protocol: TCP
          port: {{ int . }}
        {{- end }}
      {{- with .Values.networkPolicy.apiServer.to }}
      to:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "coffer.metadata" (list . "secrets" "") | nindent 2 }}
  annotations:
    {{- $hook | nindent 4 }}
    # Helm from 3.18 on shows why it is refused. Others leave it to `kubectl logs`.
    helm.sh/hook-output-log-policy: hook-failed
    helm.sh/hook-weight: "-10"
spec:
  backoffLimit: 4
  # A refusal stays one: values are wrong (17), or the command line (2).
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes:
          containerName: secrets
          operator: In
          values: [2, 17]
  activeDeadlineSeconds: 300
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels:
        {{- include "coffer.selector" (list . "secrets") | nindent 8 }}
        {{- with .Values.commonLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "coffer.pod" (list . "secrets") | nindent 6 }}
      restartPolicy: Never
      {{- with .Values.secrets.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.secrets.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: secrets
          {{- include "coffer.container" . | nindent 10 }}
          args:
            - cluster-secrets
            - --secret
            - {{ include "coffer.secret" . }}
            - --server
            - {{ include "coffer.fullname" . }}-gateway.{{ .Release.Namespace }}.svc:{{ int .Values.ports.grpc }}
            - --ca
            - /etc/coffer/trust/ca.pem
            - --release
            - {{ include "coffer.release" . | quote }}
            {{- if .Values.administrator.existingSecret }}
            - --administrator-elsewhere
            {{- end }}
            {{- if or .Values.authority.existingSecret .Values.authority.certManager.enabled }}
            - --authority-elsewhere
            {{- end }}
          env:
            - name: COFFER_LOG
              value: {{ include "coffer.logLevel" . }}
          resources:
            {{- include "coffer.resources" (list . "secrets") | nindent 12 }}
          volumeMounts:
            - name: token
              mountPath: /var/run/secrets/kubernetes.io/serviceaccount
              readOnly: true
            - name: trust
              mountPath: /etc/coffer
              readOnly: true
      volumes:
        # To ask the running cluster whether registration is open. The Secret is absent before the first install.
        - name: trust
          projected:
            defaultMode: 0440
            sources:
              {{- include "coffer.trustSource" . | nindent 14 }}
                  optional: true
        # The same files as those of an automatic mount, with a token that is good for ten minutes only.
        - name: token
          projected:
            defaultMode: 0440
            sources:
              - serviceAccountToken:
                  path: token
                  expirationSeconds: 600
              - configMap:
                  name: kube-root-ca.crt
                  items:
                    - key: ca.crt
                      path: ca.crt
              - downwardAPI:
                  items:
                    - path: namespace
                      fieldRef:
                        apiVersion: v1
                        fieldPath: metadata.namespace
