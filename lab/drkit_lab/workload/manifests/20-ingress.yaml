# drkit's stand-in for the reference cluster's Traefik: a DaemonSet on the nodes' own ports 80 and 443.
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata:
  name: ingress-stand-in
spec:
  controller: drkit.dev/ingress-stand-in
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ingress-stand-in
  namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ingress-stand-in
rules:
  - {apiGroups: [""], resources: [services, secrets], verbs: [get, list]}
  - {apiGroups: [networking.k8s.io], resources: [ingresses], verbs: [get, list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ingress-stand-in
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ingress-stand-in}
subjects:
  - {kind: ServiceAccount, name: ingress-stand-in, namespace: kube-system}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ingress-stand-in
  namespace: kube-system
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: ingress-stand-in}
  template:
    metadata:
      labels: {app.kubernetes.io/name: ingress-stand-in}
    spec:
      serviceAccountName: ingress-stand-in
      terminationGracePeriodSeconds: 5
      containers:
        - name: haproxy
          image: "@INGRESS@"
          imagePullPolicy: Never
          ports:
            - {name: web, containerPort: 80, hostPort: 80}
            - {name: websecure, containerPort: 443, hostPort: 443}
          readinessProbe:
            tcpSocket: {port: 80}
            periodSeconds: 2
          resources:
            requests: {cpu: 10m, memory: 32Mi}
