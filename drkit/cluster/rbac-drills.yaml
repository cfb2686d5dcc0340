# The permissions that drills need in addition to rbac.yaml, to watch the cluster and to inject and revert faults.
# They allow stopping workloads, so they belong to a separate account that backups do not use.
#   kubectl apply -f rbac.yaml -f rbac-drills.yaml
#   kubectl create token drkit-driller -n drkit --duration=8760h
# Renew the token within a year. Without --duration it expires after an hour.
# Database probes also need rbac-databases.yaml in the namespace of the database.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: drkit-driller
  namespace: drkit
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: drkit-drills
rules:
# Choose fault targets, and cordon nodes for a drain.
- apiGroups: [""]
  resources: ["nodes"]
  verbs: ["get", "list", "watch", "patch"]
- apiGroups: [""]
  resources: ["pods"]
  verbs: ["get", "list", "watch", "delete"]
# A drain evicts pods, subject to disruption budgets.
- apiGroups: [""]
  resources: ["pods/eviction"]
  verbs: ["create"]
- apiGroups: [""]
  resources: ["services"]
  verbs: ["list"]
# API server probes read the namespace kube-system.
- apiGroups: [""]
  resources: ["namespaces"]
  verbs: ["get"]
- apiGroups: ["discovery.k8s.io"]
  resources: ["endpointslices"]
  verbs: ["list", "watch"]
- apiGroups: ["apps"]
  resources: ["deployments", "statefulsets", "daemonsets"]
  verbs: ["list"]
- apiGroups: ["policy"]
  resources: ["poddisruptionbudgets"]
  verbs: ["list"]
- apiGroups: ["postgresql.cnpg.io"]
  resources: ["clusters"]
  verbs: ["get", "list", "watch"]
- apiGroups: ["postgresql.cnpg.io"]
  resources: ["poolers"]
  verbs: ["list"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: drkit-drills
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: drkit-drills
subjects:
- kind: ServiceAccount
  name: drkit-driller
  namespace: drkit
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: drkit-driller
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: drkit-reader
subjects:
- kind: ServiceAccount
  name: drkit-driller
  namespace: drkit
---
# A lease ensures that only one drill runs at a time.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: drkit-drills
  namespace: kube-system
rules:
- apiGroups: ["coordination.k8s.io"]
  resources: ["leases"]
  verbs: ["get", "create", "patch"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: drkit-drills
  namespace: kube-system
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: drkit-drills
subjects:
- kind: ServiceAccount
  name: drkit-driller
  namespace: drkit
