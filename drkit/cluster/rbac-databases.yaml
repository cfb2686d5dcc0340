# Lets backups run pg_dump, and drills run psql, in the pods of CloudNativePG clusters. Apply it after rbac.yaml, once
# for each namespace with databases: kubectl apply -n NAMESPACE -f rbac-databases.yaml
# Namespaces with PostgreSQL in any other pod, with `command_sources`, or with volumes that have `hooks`
# need it too.
# It is a Role because pods/exec in all namespaces is root on every node.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: drkit-database-access
rules:
- apiGroups: ["postgresql.cnpg.io"]
  resources: ["clusters"]
  verbs: ["get"]
- apiGroups: [""]
  resources: ["pods/exec"]
  verbs: ["create", "get"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: drkit-database-access
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: drkit-database-access
subjects:
- kind: ServiceAccount
  name: drkit-reader
  namespace: drkit
- kind: ServiceAccount
  name: drkit-driller
  namespace: drkit
