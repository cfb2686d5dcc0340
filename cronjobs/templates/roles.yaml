apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "drkit.metadata" (list . "service") | nindent 2 }}
---
# The colon keeps the name apart from those in drkit's rbac*.yaml, which drkit outside the cluster may have applied.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: drkit:jobs
  labels: {app.kubernetes.io/name: drkit}
rules:
  # Back up all kinds, including Secrets and future ones.
  - {apiGroups: ["*"], resources: ["*"], verbs: [list]}
  - {apiGroups: [""], resources: [namespaces, nodes, pods, secrets], verbs: [get]}
  - {apiGroups: [postgresql.cnpg.io], resources: [clusters], verbs: [get]}
  - {nonResourceURLs: [/api, /api/*, /apis, /apis/*, /version, /readyz, /livez], verbs: [get]}
  # Run dumps and hooks, and mount a volume that no pod uses. This includes namespaces that are created later.
  - {apiGroups: [""], resources: [pods/exec], verbs: [create, get]}
  - {apiGroups: [""], resources: [pods], verbs: [create, delete]}
  # Run drills, one at a time.
  - {apiGroups: [""], resources: [nodes], verbs: [watch, patch]}
  - {apiGroups: [""], resources: [pods], verbs: [watch]}
  - {apiGroups: [""], resources: [pods/eviction], verbs: [create]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [watch]}
  - {apiGroups: [postgresql.cnpg.io], resources: [clusters], verbs: [watch]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, patch]}
  {{- range concat (.Values.patches | default list) (.Values.failover | default dict | dig "patches" list) }}
  - {{ include "drkit.patchRule" . | fromYaml | toJson }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: drkit:jobs
  labels: {app.kubernetes.io/name: drkit}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "drkit:jobs"}
subjects:
  - {kind: ServiceAccount, name: drkit, namespace: {{ quote .Release.Namespace }}}
---
# The console and the drills start the chart's Jobs, and `helm uninstall` stops its workloads.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "drkit.metadata" (list . "service") | nindent 2 }}
rules:
  - {apiGroups: [apps], resources: [deployments], verbs: [get, delete]}
  - {apiGroups: [batch], resources: [cronjobs], verbs: [get, delete]}
  - {apiGroups: [batch], resources: [jobs], verbs: [create, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "drkit.metadata" (list . "service") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: drkit}
subjects:
  - {kind: ServiceAccount, name: drkit, namespace: {{ quote .Release.Namespace }}}
