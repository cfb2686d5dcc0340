# Lets backups read volumes in Jobs. Only a setup with `volume_image` needs it.
# Apply it after rbac.yaml: kubectl apply -f rbac-volume-jobs.yaml
# The Jobs mount directories of the nodes, so creating one is root on every node.
apiVersion: v1
kind: Namespace
metadata:
  name: drkit-volumes
  labels:
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: drkit-volume-jobs
  namespace: drkit-volumes
rules:
- apiGroups: ["batch"]
  resources: ["jobs"]
  verbs: ["create", "delete"]
- apiGroups: [""]
  resources: ["pods"]
  verbs: ["list"]
- apiGroups: [""]
  resources: ["pods/exec"]
  verbs: ["create", "get"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: drkit-volume-jobs
  namespace: drkit-volumes
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: drkit-volume-jobs
subjects:
- kind: ServiceAccount
  name: drkit-reader
  namespace: drkit
- kind: ServiceAccount
  name: drkit-driller
  namespace: drkit
