{{/*
A role, bound to the components that name it; nothing if none does.
Takes a list: the root, the role's name, its namespace or "" for a ClusterRole, its rules as YAML.
*/}}
{{- define "drkit.role" -}}
{{- $root := first . }}
{{- $role := index . 1 }}
{{- $namespace := index . 2 }}
{{- $kind := empty $namespace | ternary "ClusterRole" "Role" }}
{{- $subjects := list }}
{{- range $name, $component := include "drkit.components" $root | fromJson }}
  {{- if has $role ($component.roles | default list) }}
    {{- $subjects = append $subjects (include "drkit.metadata" (list $root $name) | fromYaml).name }}
  {{- end }}
{{- end }}
{{- /* The colon keeps the names apart from those in drkit's rbac*.yaml, which drkit outside the cluster may have applied. */}}
{{- $metadata := dict "name" (print "drkit:" $role) "labels" (dict "app.kubernetes.io/name" "drkit") }}
{{- with $namespace }}{{ $_ := set $metadata "namespace" . }}{{ end }}
{{- if $subjects -}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata:
  {{- toYaml $metadata | nindent 2 }}
rules:
  {{- index . 3 | trim | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  {{- toYaml $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ quote $metadata.name }}}
subjects:
  {{- range $subjects }}
  - {kind: ServiceAccount, name: {{ . }}, namespace: {{ quote $root.Release.Namespace }}}
  {{- end }}
{{- end }}
{{- end }}

{{/* The namespace of the object that an entry of `patches` changes, and the rule that allows that. */}}
{{- define "drkit.patchedObject" -}}
{{- if .chart -}}
namespace: {{ .namespace | default "kube-system" | quote }}
rule: {apiGroups: [helm.cattle.io], resources: [helmchartconfigs], resourceNames: [{{ quote .chart }}], verbs: [get, patch, create]}
{{- else -}}
namespace: {{ .metadata.namespace | default "" | quote }}
rule:
  apiGroups: [{{ regexReplaceAll "/?[^/]*$" .apiVersion "" | quote }}]
  resources: [{{ include "drkit.plural" (lower .kind) }}]
  resourceNames: [{{ quote .metadata.name }}]
  verbs: [get, patch{{ if .create }}, create{{ end }}]
{{- end }}
{{- end }}

{{/* The resource of a kind, by the rules of English that Kubernetes's API conventions follow. */}}
{{- define "drkit.plural" -}}
{{- if eq . "endpoints" }}{{ . }}
{{- else if regexMatch "[^aeiou]y$" . }}{{ trimSuffix "y" . }}ies
{{- else if regexMatch "(s|x|ch|sh)$" . }}{{ . }}es
{{- else }}{{ . }}s
{{- end }}
{{- end }}
