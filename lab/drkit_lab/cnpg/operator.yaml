# drkit's stand-in for the CloudNativePG operator, with the reference cluster's patches: two replicas on two nodes, and
# eviction from a failed node after ten seconds.
apiVersion: v1
kind: Namespace
metadata:
  name: cnpg-system
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cnpg-stand-in-manager
  namespace: cnpg-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cnpg-stand-in-manager
rules:
  - apiGroups: [postgresql.cnpg.io]
    resources: ["*"]
    verbs: ["*"]
  - apiGroups: [""]
    resources: [configmaps, persistentvolumeclaims, pods, secrets, serviceaccounts, services]
    verbs: [create, delete, deletecollection, get, list, patch, update, watch]
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list]
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [create, patch]
  - apiGroups: [apps]
    resources: [deployments]
    verbs: [create, delete, get, list, patch, update, watch]
  - apiGroups: [rbac.authorization.k8s.io]
    resources: [roles, rolebindings]
    verbs: [create, get, list, patch, update, watch]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create, get, patch, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cnpg-stand-in-manager
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cnpg-stand-in-manager}
subjects:
  - {kind: ServiceAccount, name: cnpg-stand-in-manager, namespace: cnpg-system}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: cnpg-stand-in-controller-manager
  namespace: cnpg-system
  labels: {app.kubernetes.io/name: cloudnative-pg}  # the audit finds the operator by this label
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: cnpg-stand-in}
  template:
    metadata:
      labels: {app.kubernetes.io/name: cnpg-stand-in}
    spec:
      serviceAccountName: cnpg-stand-in-manager
      terminationGracePeriodSeconds: 5
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app.kubernetes.io/name: cnpg-stand-in}
      tolerations:
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
      containers:
        - name: manager
          image: "@CNPG@"
          imagePullPolicy: Never
          command: [python3, -m, cnpg_standin.reconcile_loop]
          args: [--leader-elect]
          env:
            - {name: OPERATOR_IMAGE_NAME, value: "@CNPG@"}
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
