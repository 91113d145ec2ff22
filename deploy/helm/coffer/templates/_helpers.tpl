{{/* Names and labels. */}}

{{- define "coffer.fullname" -}}
{{- $name := default .Chart.Name .Values.nameOverride -}}
{{- $full := .Values.fullnameOverride -}}
{{- if not $full -}}
{{- $full = ternary .Release.Name (printf "%s-%s" .Release.Name $name) (contains $name .Release.Name) -}}
{{- end -}}
{{- if gt (len $full) 40 -}}
{{- fail (printf "the name prefix %q is longer than 40 characters: set a shorter fullnameOverride" $full) -}}
{{- end -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]*[a-z0-9])?$" $full) -}}
{{- fail (printf "the name prefix %q must start with a letter, end with a letter or digit, and contain only a-z, 0-9 and '-': set fullnameOverride" $full) -}}
{{- end -}}
{{- $full -}}
{{- end -}}

{{/* Takes (list . component). */}}
{{- define "coffer.selector" -}}
{{- $ := index . 0 -}}
app.kubernetes.io/name: {{ default $.Chart.Name $.Values.nameOverride }}
app.kubernetes.io/instance: {{ $.Release.Name }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end -}}

{{/* Selects exactly the pods of this release. */}}
{{- define "coffer.releaseSelector" -}}
app.kubernetes.io/name: {{ default .Chart.Name .Values.nameOverride }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "coffer.labels" -}}
{{- $ := index . 0 -}}
{{ include "coffer.selector" . }}
app.kubernetes.io/version: {{ $.Chart.AppVersion | quote }}
app.kubernetes.io/part-of: coffer
app.kubernetes.io/managed-by: {{ $.Release.Service }}
helm.sh/chart: {{ printf "%s-%s" $.Chart.Name $.Chart.Version | replace "+" "_" }}
{{- with $.Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* Takes (list . component suffix); the suffix is empty or begins with '-'. */}}
{{- define "coffer.metadata" -}}
{{- $ := index . 0 -}}
name: {{ include "coffer.fullname" $ }}-{{ index . 1 }}{{ index . 2 }}
namespace: {{ $.Release.Namespace }}
labels:
  {{- include "coffer.labels" (list $ (index . 1)) | nindent 2 }}
{{- end -}}

{{/* Labels and annotations of a pod template. They omit the chart version, because changing it would replace all pods.
     Takes (list . component), with extra labels as an optional third item. */}}
{{- define "coffer.podMetadata" -}}
{{- $ := index . 0 -}}
{{- $component := index . 1 -}}
{{- $more := ternary (last .) (dict) (gt (len .) 2) -}}
{{- $values := index $.Values $component -}}
{{- $annotations := dict "checksum/config" (include (printf "coffer.config.%s" $component) $ | sha256sum) -}}
{{- if $.Values.monitoring.annotations -}}
{{- $annotations = merge $annotations (dict "prometheus.io/scrape" "true" "prometheus.io/port" (toString (int $.Values.ports.health)) "prometheus.io/path" "/metrics") -}}
{{- end -}}
labels:
  {{- include "coffer.selector" (list $ $component) | nindent 2 }}
  {{- with mergeOverwrite (dict) $.Values.commonLabels $values.podLabels $more }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
annotations:
  {{- merge $annotations $values.podAnnotations | toYaml | nindent 2 }}
{{- end -}}

{{/* Addresses: POD.SERVICE.NAMESPACE.svc, without the cluster's domain, which pods find by their search list. */}}

{{- define "coffer.authorityName" -}}
{{ include "coffer.fullname" . }}-authority.{{ .Release.Namespace }}.svc
{{- end -}}

{{/* The StatefulSets of storage nodes, as JSON: suffix, zone, replicas. */}}
{{- define "coffer.storageSets" -}}
{{- $replicas := int .Values.storage.replicas -}}
{{- $zones := .Values.storage.zones -}}
{{- $sets := list -}}
{{- if $zones -}}
{{- if mod $replicas (len $zones) -}}
{{- fail (printf "storage.replicas (%d) must be a multiple of the number of storage.zones (%d)" $replicas (len $zones)) -}}
{{- end -}}
{{- range $zone := $zones -}}
{{- $name := printf "%s-storage-%s" (include "coffer.fullname" $) $zone -}}
{{- if gt (len $name) 52 -}}
{{- fail (printf "storage.zones: the StatefulSet's name %q would be longer than 52 characters: set a shorter fullnameOverride" $name) -}}
{{- end -}}
{{- $sets = append $sets (dict "suffix" (printf "-%s" $zone) "zone" $zone "replicas" (div $replicas (len $zones))) -}}
{{- end -}}
{{- range $zone := .Values.storage.updateZones -}}
{{- if not (has $zone $zones) -}}
{{- fail (printf "storage.updateZones contains %q, which is not in storage.zones" $zone) -}}
{{- end -}}
{{- end -}}
{{- else -}}
{{- if .Values.storage.updateZones -}}
{{- fail "storage.updateZones requires storage.zones" -}}
{{- end -}}
{{- $sets = list (dict "suffix" "" "zone" "" "replicas" $replicas) -}}
{{- end -}}
{{- toJson $sets -}}
{{- end -}}

{{- define "coffer.gatewayNames" -}}
{{- $name := printf "%s-gateway" (include "coffer.fullname" .) -}}
{{- $names := list $name (printf "%s.%s" $name .Release.Namespace) (printf "%s.%s.svc" $name .Release.Namespace) "localhost" -}}
{{- $names = concat $names .Values.gateway.names -}}
{{- if and .Values.ingress.enabled (eq .Values.ingress.tls.mode "passthrough") -}}
{{- $names = concat $names .Values.ingress.hosts -}}
{{- end -}}
{{- if .Values.gatewayApi.tlsRoute.enabled -}}
{{- $names = concat $names .Values.gatewayApi.tlsRoute.hostnames -}}
{{- end -}}
{{- uniq $names | toJson -}}
{{- end -}}

{{/* Quantities: Mi, Gi and Ti to bytes. */}}
{{- define "coffer.bytes" -}}
{{- $units := dict "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- $number := regexFind "^[0-9]+" . | atoi -}}
{{- mul $number (get $units (regexFind "[A-Z]i$" .)) -}}
{{- end -}}

{{- define "coffer.storageCapacity" -}}
{{- $size := include "coffer.bytes" .Values.storage.persistence.size | int64 -}}
{{- if .Values.storage.capacity -}}
{{- $capacity := include "coffer.bytes" .Values.storage.capacity | int64 -}}
{{- if gt $capacity $size -}}
{{- fail (printf "storage.capacity (%s) must not exceed storage.persistence.size (%s)" .Values.storage.capacity .Values.storage.persistence.size) -}}
{{- end -}}
{{- $capacity -}}
{{- else -}}
{{- mul (div $size 10) 9 -}}
{{- end -}}
{{- end -}}

{{/* Secrets. */}}

{{- define "coffer.secret" -}}
{{ include "coffer.fullname" . }}-secrets
{{- end -}}

{{- define "coffer.administratorSecret" -}}
{{ .Values.administrator.existingSecret | default (include "coffer.secret" .) }}
{{- end -}}

{{- define "coffer.authoritySecret" -}}
{{- if .Values.authority.certManager.enabled -}}
{{ include "coffer.fullname" . }}-authority-ca
{{- else -}}
{{ .Values.authority.existingSecret | default (include "coffer.secret" .) }}
{{- end -}}
{{- end -}}

{{/* The trusted CA, as a projected volume source. */}}
{{- define "coffer.trustSource" -}}
- secret:
    name: {{ include "coffer.authoritySecret" . }}
    items:
      - key: {{ ternary "ca.crt" "ca.pem" .Values.authority.certManager.enabled }}
        path: trust/ca.pem
{{- end -}}

{{- define "coffer.joinTokenSource" -}}
- secret:
    name: {{ include "coffer.secret" . }}
    items:
      - key: join-token
        path: secret/join-token
{{- end -}}

{{- define "coffer.configSource" -}}
- configMap:
    name: {{ include "coffer.fullname" (index . 0) }}-{{ index . 1 }}
    items:
      {{- range slice . 2 }}
      - key: {{ . }}
        path: {{ . }}
      {{- end }}
{{- end -}}

{{/* Pods. */}}

{{- define "coffer.image" -}}
{{- $image := .Values.image -}}
{{- $name := $image.repository -}}
{{- with $image.registry }}{{ $name = printf "%s/%s" . $name }}{{ end -}}
{{- $tag := $image.tag | default .Chart.AppVersion -}}
{{- if eq $tag "latest" }}{{ fail "image.tag must be a specific version, not latest" }}{{ end -}}
{{- if $image.digest -}}
{{ $name }}:{{ $tag }}@{{ $image.digest }}
{{- else -}}
{{ $name }}:{{ $tag }}
{{- end -}}
{{- end -}}

{{/* The pod security context. Empty values are left to the cluster. */}}
{{- define "coffer.securityContext" -}}
{{- /* `helm upgrade --reuse-values` uses the previous chart's defaults, which may lack these values. */ -}}
{{- $usual := dict "runAsUser" 65532 "runAsGroup" 65532 "runAsNonRoot" true "fsGroup" 65532 "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") -}}
{{- range $key, $value := .Values.securityContext | default $usual }}
{{- if ne (toString $value) "" }}
{{ dict $key $value | toYaml }}
{{- end }}
{{- end }}
{{- end -}}

{{- define "coffer.container" -}}
image: {{ include "coffer.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  capabilities:
    drop:
      - ALL
  privileged: false
  readOnlyRootFilesystem: true
  {{- omit (include "coffer.securityContext" . | fromYaml) "fsGroup" "fsGroupChangePolicy" "supplementalGroups" | toYaml | nindent 2 }}
{{- end -}}

{{/* Takes (list . serviceAccountComponent). */}}
{{- define "coffer.pod" -}}
{{- $ := index . 0 -}}
serviceAccountName: {{ include "coffer.fullname" $ }}-{{ index . 1 }}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  {{- include "coffer.securityContext" $ | trim | nindent 2 }}
{{- with $.Values.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Scheduling and termination settings of a component. */}}
{{- define "coffer.scheduling" -}}
{{- $ := index . 0 -}}
{{- $component := index . 1 -}}
{{- $values := index $.Values $component -}}
terminationGracePeriodSeconds: {{ int $values.terminationGracePeriodSeconds }}
{{- with $values.priorityClassName }}
priorityClassName: {{ . | quote }}
{{- end }}
{{- with $values.runtimeClassName }}
runtimeClassName: {{ . | quote }}
{{- end }}
{{- with $values.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $values.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Spreads a component's pods and merges in the user's placement rules. Takes (list . component zone). */}}
{{- define "coffer.spread" -}}
{{- $ := index . 0 -}}
{{- $component := index . 1 -}}
{{- $zone := index . 2 -}}
{{- $values := index $.Values $component -}}
{{- $spread := get $values "antiAffinity" | default "none" -}}
{{- $selector := dict "matchLabels" (include "coffer.selector" (list $ $component) | fromYaml) -}}
{{- $required := "requiredDuringSchedulingIgnoredDuringExecution" -}}
{{- $preferred := "preferredDuringSchedulingIgnoredDuringExecution" -}}
{{- $affinity := $values.affinity | default dict | deepCopy -}}
{{- if $zone -}}
{{- /* Terms are ORed, so each one must require the zone. */ -}}
{{- $inZone := dict "key" "topology.kubernetes.io/zone" "operator" "In" "values" (list $zone) -}}
{{- $node := $affinity.nodeAffinity | default dict -}}
{{- $terms := list -}}
{{- range dig $required "nodeSelectorTerms" (list (dict)) $node -}}
{{- $terms = append $terms (set . "matchExpressions" (append (.matchExpressions | default list) $inZone)) -}}
{{- end -}}
{{- $affinity = set $affinity "nodeAffinity" (set $node $required (dict "nodeSelectorTerms" $terms)) -}}
{{- end -}}
{{- if ne $spread "none" -}}
{{- $apart := $affinity.podAntiAffinity | default dict -}}
{{- $host := dict "labelSelector" $selector "topologyKey" "kubernetes.io/hostname" -}}
{{- $elsewhere := list (dict "weight" 50 "podAffinityTerm" (dict "labelSelector" $selector "topologyKey" "topology.kubernetes.io/zone")) -}}
{{- if eq $spread "hard" -}}
{{- $apart = set $apart $required (prepend (get $apart $required | default list) $host) -}}
{{- else -}}
{{- $elsewhere = prepend $elsewhere (dict "weight" 100 "podAffinityTerm" $host) -}}
{{- end -}}
{{- $apart = set $apart $preferred (concat $elsewhere (get $apart $preferred | default list)) -}}
{{- $affinity = set $affinity "podAntiAffinity" $apart -}}
{{- end -}}
{{- with $affinity }}
affinity:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- /* Kubernetes allows one constraint per topology key, so the user's replaces the chart's. */ -}}
{{- $constraints := list -}}
{{- $keys := list -}}
{{- range $values.topologySpreadConstraints -}}
{{- $keys = append $keys .topologyKey -}}
{{- $constraints = append $constraints (hasKey . "labelSelector" | ternary . (set (deepCopy .) "labelSelector" $selector)) -}}
{{- end -}}
{{- if ne $spread "none" -}}
{{- range $key := ternary (list "kubernetes.io/hostname") (list "kubernetes.io/hostname" "topology.kubernetes.io/zone") (ne $zone "") -}}
{{- if not (has $key $keys) -}}
{{- $constraints = append $constraints (dict "maxSkew" 1 "topologyKey" $key "whenUnsatisfiable" "ScheduleAnyway" "labelSelector" $selector) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- with $constraints }}
topologySpreadConstraints:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Resource requests and limits. Takes (list . component). Validated here, because Kubernetes would reject a request above
     the limit only after part of the release is installed. */}}
{{- define "coffer.resources" -}}
{{- $component := index . 1 -}}
{{- $resources := (index (index . 0).Values $component).resources -}}
{{- range $what, $asked := $resources.requests -}}
{{- $most := get $resources.limits $what -}}
{{- if and $most (gt (include "coffer.amount" $asked | float64) (include "coffer.amount" $most | float64)) -}}
{{- fail (printf "%s.resources.requests.%s is %v, which exceeds %s.resources.limits.%s (%v): lower the request or raise the limit" $component $what $asked $component $what $most) -}}
{{- end -}}
{{- end -}}
{{- toYaml $resources -}}
{{- end -}}

{{/* Converts a CPU or memory quantity to a number. */}}
{{- define "coffer.amount" -}}
{{- $quantity := toString . -}}
{{- if hasSuffix "i" $quantity -}}
{{- include "coffer.bytes" $quantity -}}
{{- else if hasSuffix "m" $quantity -}}
{{- divf (trimSuffix "m" $quantity) 1000 -}}
{{- else -}}
{{- $quantity -}}
{{- end -}}
{{- end -}}

{{/* Liveness checks the process, and readiness checks whether the pod can serve requests. */}}
{{- define "coffer.probes" -}}
startupProbe:
  grpc:
    port: {{ int .Values.ports.health }}
    service: alive
  periodSeconds: 1
  timeoutSeconds: 3
  failureThreshold: 300
livenessProbe:
  grpc:
    port: {{ int .Values.ports.health }}
    service: alive
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  grpc:
    port: {{ int .Values.ports.health }}
  periodSeconds: 1
  timeoutSeconds: 3
  failureThreshold: 5
{{- end -}}

{{/* Accepts `warning` as an alias for `warn`. */}}
{{- define "coffer.logLevel" -}}
{{ ternary "warn" .Values.logLevel (eq .Values.logLevel "warning") | quote }}
{{- end -}}

{{- define "coffer.commonEnv" -}}
- name: COFFER_LOG
  value: {{ include "coffer.logLevel" . }}
{{- with .Values.otlpEndpoint }}
- name: OTEL_EXPORTER_OTLP_ENDPOINT
  value: {{ . | quote }}
{{- end }}
{{- end -}}

{{/* The pod's name and the addresses derived from it. Takes (list . service port). */}}
{{- define "coffer.podEnv" -}}
{{- $ := index . 0 -}}
{{- $name := printf "$(POD_NAME).%s.%s.svc" (index . 1) $.Release.Namespace -}}
- name: POD_NAME
  valueFrom:
    fieldRef:
      fieldPath: metadata.name
- name: COFFER_ENROL__NAMES
  value: {{ $name | quote }}
- name: COFFER_ENROL__ADDRESS
  value: {{ printf "%s:%d" $name (int (index . 2)) | quote }}
{{- end -}}

{{/* The volume of a StatefulSet's pod. Its labels must not change, because claim templates are immutable. */}}
{{- define "coffer.volumeClaim" -}}
{{- $ := index . 0 -}}
{{- $component := index . 1 -}}
{{- $persistence := (index $.Values $component).persistence -}}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata:
    name: data
    labels:
      {{- include "coffer.selector" (list $ $component) | nindent 6 }}
    {{- with $persistence.annotations }}
    annotations:
      {{- toYaml . | nindent 6 }}
    {{- end }}
  spec:
    accessModes:
      {{- toYaml $persistence.accessModes | nindent 6 }}
    {{- with $persistence.storageClassName }}
    storageClassName: {{ . | quote }}
    {{- end }}
    volumeMode: Filesystem
    resources:
      requests:
        storage: {{ $persistence.size }}
{{- end -}}

{{- define "coffer.ipFamilies" -}}
{{- with .Values.network.ipFamilyPolicy }}
ipFamilyPolicy: {{ . }}
{{- end }}
{{- with .Values.network.ipFamilies }}
ipFamilies:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Metadata shared by PodMonitor and ServiceMonitor. Takes (list . monitor). */}}
{{- define "coffer.monitorMetadata" -}}
{{- $ := index . 0 -}}
{{- include "coffer.metadata" (list $ "monitoring" "") }}
{{- range $key, $value := (index . 1).labels }}
{{- if not (hasKey $.Values.commonLabels $key) }}
  {{ $key }}: {{ $value | quote }}
{{- end }}
{{- end }}
{{- end -}}

{{/* The job label of this release's metrics; empty if the chart does not determine it. */}}
{{- define "coffer.job" -}}
{{- range list .Values.monitoring.podMonitor .Values.monitoring.serviceMonitor }}
{{- if (.).enabled }}
{{- $isKnown := true }}
{{- range concat (.relabelings | default list) (.metricRelabelings | default list) }}
{{- if has .targetLabel (list "job" "namespace") }}{{ $isKnown = false }}{{ end }}
{{- end }}
{{- if $isKnown }}{{ $.Release.Namespace }}/{{ (include "coffer.metadata" (list $ "monitoring" "") | fromYaml).name }}{{ end }}
{{- end }}
{{- end }}
{{- end -}}

{{/* A Prometheus duration with one unit, in milliseconds. */}}
{{- define "coffer.milliseconds" -}}
{{- mul (regexFind "^[0-9]+" . | atoi) (get (dict "ms" 1 "s" 1000 "m" 60000 "h" 3600000) (regexFind "[a-z]+$" .)) -}}
{{- end -}}

{{- define "coffer.scrape" -}}
{{- $interval := .interval | default "30s" -}}
{{- $timeout := .scrapeTimeout | default "10s" -}}
{{- /* The Prometheus Operator ignores a monitor whose timeout exceeds its interval. */ -}}
{{- $isLonger := gt (include "coffer.milliseconds" $timeout | atoi) (include "coffer.milliseconds" $interval | atoi) -}}
port: health
path: /metrics
interval: {{ $interval }}
scrapeTimeout: {{ ternary $interval $timeout $isLonger }}
{{- with .relabelings }}
relabelings:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .metricRelabelings }}
metricRelabelings:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}
