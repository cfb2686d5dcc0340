# What drills need beside rbac.yaml: to watch what happens, to hurt on purpose, and to put it right again.
# Who may do this may stop what runs in the cluster: so it is an account of its own, which no backup uses.
# kubectl apply -f rbac.yaml -f rbac-drills.yaml; then a token: kubectl create token drkit-driller -n drkit --duration=8760h
# Database probes also need rbac-databases.yaml in the namespace of the database.
# Without a duration it serves for an hour. Renew it within the year.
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
# Who is hit, and cordoned for a drain.
- apiGroups: [""]
  resources: ["nodes"]
  verbs: ["get", "list", "watch", "patch"]
- apiGroups: [""]
  resources: ["pods"]
  verbs: ["get", "list", "watch", "delete"]
# A drain asks; disruption budgets answer.
- apiGroups: [""]
  resources: ["pods/eviction"]
  verbs: ["create"]
- apiGroups: [""]
  resources: ["services"]
  verbs: ["list"]
# Whether the API's servers answer is asked of the namespace kube-system.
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
# One drill at a time: whoever drills holds a lease.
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
