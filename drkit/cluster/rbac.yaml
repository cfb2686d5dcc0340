# Read-only access to all objects, for drkit's `manifests` source.
# Apply it with: kubectl apply -f rbac.yaml
# Then create a token and a minimal kubeconfig. Renew the token within a year; without --duration it lasts an hour.
#   umask 077; kubectl create token drkit-reader -n drkit --duration=8760h >/etc/drkit/token
#   kubectl config view --raw --minify --flatten >/etc/drkit/kubeconfig; export KUBECONFIG=/etc/drkit/kubeconfig
#   kubectl config set users.drkit-reader.tokenFile /etc/drkit/token
#   kubectl config set-context --current --user=drkit-reader; kubectl config delete-user default
apiVersion: v1
kind: Namespace
metadata:
  name: drkit
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: drkit-reader
  namespace: drkit
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: drkit-reader
rules:
# All kinds, including Secrets and future CRDs. `list` returns complete objects and does not apply to subresources.
# A wildcard `get` would include pods/exec and nodes/proxy, which allow running programs in any pod: pods/exec before
# Kubernetes 1.35, nodes/proxy in all versions.
- apiGroups: ["*"]
  resources: ["*"]
  verbs: ["list"]
# An audit reads the certificates that ingresses name.
- apiGroups: [""]
  resources: ["secrets"]
  verbs: ["get"]
# Discovery and version. Kubernetes grants these to all authenticated users, unless an administrator revoked that.
- nonResourceURLs: ["/api", "/api/*", "/apis", "/apis/*", "/version"]
  verbs: ["get"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: drkit-reader
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: drkit-reader
subjects:
- kind: ServiceAccount
  name: drkit-reader
  namespace: drkit
