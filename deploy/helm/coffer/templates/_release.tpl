{{/* What the release is, for the Job that looks before anything is changed (crates/kubernetes/src/release.rs). */}}

{{/* Values that are used when the cluster is founded, and not later: what each is, and how the same is changed in a cluster that
     runs. The Job refuses a change of them. They stand on the authority's StatefulSet, from where it knows the former ones. */}}
{{- define "coffer.founding" -}}
{{- $authority := .Values.authority -}}
{{- $registration := ternary "open" "invited" $authority.openRegistration -}}
{{- $policy := ternary (printf "--silent %s" $authority.replaceAfter) "--off" (ne $authority.replaceAfter "") -}}
{{- $weight := int .Values.storage.weight -}}
{{- $founding := dict
  "authority.openRegistration" (dict
    "value" (toString $authority.openRegistration)
    "instead" (printf "Run `coffer order registration %s --admin coffer-admin`" $registration))
  "authority.replaceAfter" (dict
    "value" $authority.replaceAfter
    "instead" (printf "Run `coffer join policy %s --admin coffer-admin`" $policy))
  "administrator.existingSecret" (dict
    "value" .Values.administrator.existingSecret
    "instead" "Administrators come and go with `coffer admin add` and `coffer admin remove`. The Secret has to have the key of one of them")
  "authority.existingSecret" (dict
    "value" $authority.existingSecret
    "instead" "Go over to another authority step by step, or its certificates are not trusted: docs/operations.md, \"Another certificate authority\"")
  "authority.certManager.enabled" (dict
    "value" (toString $authority.certManager.enabled)
    "instead" "Go over to another authority step by step, or its certificates are not trusted: docs/operations.md, \"Another certificate authority\"")
  "ports.raft" (dict
    "value" (toString (int .Values.ports.raft))
    "instead" "Members know each other by their addresses, with this port: leave it as it was")
  "storage.weight" (dict
    "value" (toString $weight)
    "instead" (printf "Run `coffer node set ID --weight %d --admin coffer-admin` for each storage node, then `coffer layout apply --admin coffer-admin`" $weight))
-}}
{{- /* A StatefulSet keeps the claims it was made with. In words that upgrade.confirmed takes. */ -}}
{{- range $component := tuple "authority" "metadata" "storage" -}}
{{- $annotations := (index $.Values $component).persistence.annotations -}}
{{- $founding = set $founding (printf "%s.persistence.annotations" $component) (dict
  "value" (empty $annotations | ternary "" (regexReplaceAll "[^A-Za-z0-9.]+" (toJson $annotations) "-" | trimAll "-" | trunc 200))
  "instead" "Annotate the claims with `kubectl annotate pvc`, and for later ones have the StatefulSet made anew: docs/kubernetes.md, \"Larger volumes\"") -}}
{{- end -}}
{{- toJson $founding -}}
{{- end -}}

{{/* Takes (list . component name pods isReplaced). */}}
{{- define "coffer.release.set" -}}
{{- $persistence := (index (index . 0).Values (index . 1)).persistence -}}
{{- dict
  "name" (index . 2)
  "role" (index . 1)
  "pods" (int (index . 3))
  "isReplaced" (index . 4)
  "volume" (dict "size" (toString $persistence.size) "storageClass" $persistence.storageClassName "accessModes" $persistence.accessModes)
  | toJson -}}
{{- end -}}

{{- define "coffer.release" -}}
{{- $full := include "coffer.fullname" . -}}
{{- $sets := list
  (include "coffer.release.set" (list . "authority" (printf "%s-authority" $full) 1 true) | fromJson)
  (include "coffer.release.set" (list . "metadata" (printf "%s-metadata" $full) .Values.metadata.members true) | fromJson)
-}}
{{- range $set := include "coffer.storageSets" . | fromJsonArray -}}
{{- $isReplaced := or (not $set.zone) (has $set.zone $.Values.storage.updateZones) -}}
{{- $sets = append $sets (include "coffer.release.set" (list $ "storage" (printf "%s-storage%s" $full $set.suffix) $set.replicas $isReplaced) | fromJson) -}}
{{- end -}}
{{- dict
  "name" .Release.Name
  "namespace" .Release.Namespace
  "sets" $sets
  "founding" (include "coffer.founding" . | fromJson)
  "confirmed" ((.Values.upgrade).confirmed | default list)
  | toJson -}}
{{- end -}}

{{/* What the next release will know of this one. */}}
{{- define "coffer.release.note" -}}
{{- $values := dict -}}
{{- range $name, $known := include "coffer.founding" . | fromJson -}}
{{- $values = set $values $name $known.value -}}
{{- end -}}
coffer/founding: {{ $values | toJson | quote }}
coffer/confirmed: {{ (.Values.upgrade).confirmed | default list | toJson | quote }}
{{- end -}}
