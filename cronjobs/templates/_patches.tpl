{{/* The rule that allows changing the object that an entry of `patches` names. */}}
{{- define "drkit.patchRule" -}}
{{- if .chart -}}
apiGroups: [helm.cattle.io]
resources: [helmchartconfigs]
resourceNames: [{{ quote .chart }}]
verbs: [get, patch, create]
{{- else -}}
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
