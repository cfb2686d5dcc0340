{{- /* The roles that components.yaml names. */}}
{{- $own := .Release.Namespace }}
{{- $exec := dict "apiGroups" (list "") "resources" (list "pods/exec") "verbs" (list "create" "get") }}

{{- range $name, $_ := include "drkit.components" . | fromJson }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "drkit.metadata" (list $ $name) | nindent 2 }}
{{- end }}

{{ include "drkit.role" (list . "reader" "" `
# All kinds, including Secrets and future ones. Unlike a wildcard get, list does not include pods/exec or nodes/proxy.
- {apiGroups: ["*"], resources: ["*"], verbs: [list]}
- {apiGroups: [""], resources: [namespaces, nodes, secrets], verbs: [get]}
- {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get]}
- {nonResourceURLs: [/api, /api/*, /apis, /apis/*, /version, /readyz, /livez], verbs: [get]}
`) }}

{{ include "drkit.role" (list . "database-finder" "" `
- {apiGroups: [postgresql.cnpg.io], resources: [clusters], verbs: [list]}
- {apiGroups: [""], resources: [namespaces], resourceNames: [kube-system], verbs: [list]}
`) }}

{{ include "drkit.role" (list . "restore-record" "kube-system" `
- {apiGroups: [""], resources: [configmaps], resourceNames: [drkit-restore], verbs: [list]}
`) }}

{{ include "drkit.role" (list . "faults" "" `
- {apiGroups: [""], resources: [nodes], verbs: [watch, patch]}
- {apiGroups: [""], resources: [pods], verbs: [get, watch, delete]}
- {apiGroups: [""], resources: [pods/eviction], verbs: [create]}
- {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [watch]}
- {apiGroups: [postgresql.cnpg.io], resources: [clusters], verbs: [get, watch]}
`) }}

{{ include "drkit.role" (list . "lease" "kube-system" `
- {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create, patch]}
`) }}

{{ include "drkit.role" (list . "job-starter" $own `
- {apiGroups: [batch], resources: [cronjobs], resourceNames: [drkit-drills-away], verbs: [get]}
- {apiGroups: [batch], resources: [jobs], verbs: [create]}
`) }}

{{ include "drkit.role" (list . "console-jobs" $own `
- {apiGroups: [batch], resources: [cronjobs], resourceNames: [drkit-backup-cluster, drkit-backup-databases, drkit-verify-deep], verbs: [get]}
- {apiGroups: [batch], resources: [jobs], verbs: [create]}
`) }}

{{ include "drkit.role" (list . "reporter" $own `
- {apiGroups: [apps], resources: [deployments], verbs: [get]}
- {apiGroups: [""], resources: [pods/exec], verbs: [create, get]}
`) }}

{{ include "drkit.role" (list . "remover" $own `
- {apiGroups: [apps], resources: [deployments], verbs: [delete]}
- {apiGroups: [batch], resources: [cronjobs, jobs], verbs: [delete]}
`) }}

{{- /* Roles, because pods/exec in all namespaces is root on every node. */}}
{{- $archived := dict }}
{{- range .Values.kubernetes.database_namespaces }}
  {{- $_ := set $archived . false }}
{{- end }}
{{- range .Values.databases }}
  {{- if .cnpg }}
    {{- $namespace := splitList "/" .cnpg | first }}
    {{- $_ := set $archived $namespace (or (get $archived $namespace) .continuous) }}
  {{- else if .workload }}
    {{- $namespace := splitList "/" .workload | first }}
    {{- $_ := set $archived $namespace (get $archived $namespace) }}
  {{- end }}
{{- end }}
{{- range $namespace, $continuous := $archived }}
  {{- $rules := list $exec (dict "apiGroups" (list "" "postgresql.cnpg.io") "resources" (list "pods" "clusters") "verbs" (list "get" "list")) }}
  {{- if $continuous }}{{/* for the certificates of streaming_replica */}}
    {{- $rules = append $rules (dict "apiGroups" (list "") "resources" (list "secrets") "verbs" (list "get")) }}
  {{- end }}
{{ include "drkit.role" (list $ "databases" $namespace (toYaml $rules)) }}
{{- end }}

{{- /* Dump commands and hooks run in their pods. A volume that no pod mounts gets a temporary one. */}}
{{- $sources := dict }}
{{- $mount := dict "apiGroups" (list "") "resources" (list "pods") "verbs" (list "create" "delete") }}
{{- /* `drkit check` requires all of rbac-databases.yaml where a dump command runs. */}}
{{- $clusters := dict "apiGroups" (list "postgresql.cnpg.io") "resources" (list "clusters") "verbs" (list "get") }}
{{- range .Values.command_sources }}
  {{- $_ := set $sources (splitList "/" .workload | first) (list $exec $clusters) }}
{{- end }}
{{- range .Values.kubernetes.volume_namespaces }}
  {{- $_ := set $sources . (append (get $sources . | default list) $mount) }}
{{- end }}
{{- range .Values.volumes }}
  {{- $namespace := .namespace | default .claim | splitList "/" | first }}
  {{- $rules := append (get $sources $namespace | default list) $mount }}
  {{- if kindIs "map" .hooks }}
    {{- $rules = append $rules $exec }}
  {{- end }}
  {{- $_ := set $sources $namespace (uniq $rules) }}
{{- end }}
{{- range $namespace, $rules := $sources }}
{{ include "drkit.role" (list $ "sources" $namespace (toYaml $rules)) }}
{{- end }}

{{- /* Each patched object by name. A drill compares it with a dry run, which needs the same verbs. */}}
{{- $patched := dict }}
{{- range concat (.Values.patches | default list) (.Values.failover | default dict | dig "patches" list) }}
  {{- $target := include "drkit.patchedObject" . | fromYaml }}
  {{- $_ := set $patched $target.namespace (append (get $patched $target.namespace | default list) $target.rule | uniq) }}
{{- end }}
{{- range $namespace, $rules := $patched }}
{{ include "drkit.role" (list $ "patches" $namespace (toYaml $rules)) }}
{{- end }}
