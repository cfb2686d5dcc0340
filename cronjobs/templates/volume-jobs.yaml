{{- /* The namespace of the Jobs that read volumes. They mount directories of the nodes, which the release's forbids. */}}
{{- $namespace := print .Release.Namespace "-volumes" }}
---
apiVersion: v1
kind: Namespace
metadata:
  name: {{ $namespace }}
  labels:
    {{- include "drkit.labels" "volume" | nindent 4 }}
    pod-security.kubernetes.io/enforce: privileged

{{ include "drkit.role" (list . "volume-jobs" $namespace `
- {apiGroups: [batch], resources: [jobs], verbs: [create, delete]}
- {apiGroups: [""], resources: [pods], verbs: [list]}
- {apiGroups: [""], resources: [pods/exec], verbs: [create, get]}
`) }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: drkit-volume
  namespace: {{ $namespace }}
  labels:
    {{- include "drkit.labels" "volume" | nindent 4 }}
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress] # no connection at all: the data passes through the exec stream of drkit's pod
