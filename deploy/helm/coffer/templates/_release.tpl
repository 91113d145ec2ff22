{{/* Describes the release to the hook Job that checks installs and upgrades (crates/kubernetes/src/release.rs). */}}

{{/* Values that apply only at bootstrap, each with instructions for a running cluster. The hook Job rejects changes to them.
     It reads the previous values from an annotation on the authority's StatefulSet. */}}
{{- define "coffer.founding" -}}
{{- $authority := .Values.authority -}}
{{- $registration := ternary "open" "invited" $authority.openRegistration -}}
{{- $policy := ternary (printf "--after %s" $authority.replaceAfter) "--off" (ne $authority.replaceAfter "") -}}
{{- $weight := int .Values.storage.weight -}}
{{- $founding := dict
  "authority.openRegistration" (dict
    "value" (toString $authority.openRegistration)
    "instead" (printf "Run `coffer cluster set registration %s --admin-key coffer-admin`" $registration))
  "authority.replaceAfter" (dict
    "value" $authority.replaceAfter
    "instead" (printf "Run `coffer cluster auto-replace %s --admin-key coffer-admin`" $policy))
  "administrator.existingSecret" (dict
    "value" .Values.administrator.existingSecret
    "instead" "Change administrators with `coffer admin add` and `coffer admin remove`. The Secret must hold the key of a current administrator")
  "authority.existingSecret" (dict
    "value" $authority.existingSecret
    "instead" "Certificates from a new CA are not trusted until you rotate the CA: see docs/kubernetes.md, \"Rotate the certificate authority\"")
  "authority.certManager.enabled" (dict
    "value" (toString $authority.certManager.enabled)
    "instead" "Certificates from a new CA are not trusted until you rotate the CA: see docs/kubernetes.md, \"Rotate the certificate authority\"")
  "ports.raft" (dict
    "value" (toString (int .Values.ports.raft))
    "instead" "The port is part of each member's address and cannot be changed: restore the previous value")
  "storage.weight" (dict
    "value" (toString $weight)
    "instead" (printf "Run `coffer node set ID --weight %d --admin-key coffer-admin` for each storage node, then `coffer layout apply --admin-key coffer-admin`" $weight))
-}}
{{- /* Claim templates are immutable. The value is reduced to characters that upgrade.confirmed accepts. */ -}}
{{- range $component := tuple "authority" "metadata" "storage" -}}
{{- $annotations := (index $.Values $component).persistence.annotations -}}
{{- $founding = set $founding (printf "%s.persistence.annotations" $component) (dict
  "value" (empty $annotations | ternary "" (regexReplaceAll "[^A-Za-z0-9.]+" (toJson $annotations) "-" | trimAll "-" | trunc 200))
  "instead" "Update existing claims with `kubectl annotate pvc`, and recreate the StatefulSet for future ones: see docs/kubernetes.md, \"Larger volumes\"") -}}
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

{{/* Annotations that the next upgrade compares against. */}}
{{- define "coffer.release.note" -}}
{{- $values := dict -}}
{{- range $name, $known := include "coffer.founding" . | fromJson -}}
{{- $values = set $values $name $known.value -}}
{{- end -}}
coffer/founding: {{ $values | toJson | quote }}
coffer/confirmed: {{ (.Values.upgrade).confirmed | default list | toJson | quote }}
{{- end -}}
