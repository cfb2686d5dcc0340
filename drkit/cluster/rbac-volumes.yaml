# Lets backups start a pod that mounts a volume which no other pod mounts. Local-path volumes never need it.
# Apply it after rbac.yaml, for each namespace with such volumes: kubectl apply -n NAMESPACE -f rbac-volumes.yaml
# Creating pods is root on the nodes, unless the namespace enforces a Pod Security Standard.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: drkit-volume-access
rules:
- apiGroups: [""]
  resources: ["pods"]
  verbs: ["create", "delete"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: drkit-volume-access
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: drkit-volume-access
subjects:
- kind: ServiceAccount
  name: drkit-reader
  namespace: drkit
