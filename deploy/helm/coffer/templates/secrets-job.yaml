{{- /* A hook that rejects installs and upgrades that would break the cluster or lose data, and creates the Secret if it is
missing. Helm does not manage that Secret, so it survives an uninstall. */}}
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
  # To inspect the objects of an earlier release.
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
    # Helm 3.18 and later prints the reason for a failure. With older versions, use `kubectl logs`.
    helm.sh/hook-output-log-policy: hook-failed
    helm.sh/hook-weight: "-10"
spec:
  backoffLimit: 4
  # Do not retry after invalid values (exit code 17) or a usage error (2).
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
        # The same files as the automatic mount, but with a token that expires after ten minutes.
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
