apiVersion: v1
kind: Namespace
metadata:
  name: "@NAME@"
  labels: {docfast.dev/uses-database: "yes"}
---
apiVersion: v1
kind: Secret
metadata:
  name: database
  namespace: "@NAME@"
stringData:
  uri: "postgresql://docfast:@PASSWORD@@main-db-pooler.postgres:5432/@DATABASE@"
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: settings
  namespace: "@NAME@"
data:
  title: "@TITLE@"
  "banner.txt": "Grüße aus dem Labor ☃\n"
binaryData:
  "logo.bin": AAECA/7/
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: "@NAME@"
  namespace: "@NAME@"
automountServiceAccountToken: false
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: "@NAME@"
  namespace: "@NAME@"
spec:
  replicas: @REPLICAS@
  selector:
    matchLabels: {app: "@NAME@"}
  template:
    metadata:
      labels: {app: "@NAME@"}
    spec:
      serviceAccountName: "@NAME@"
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 5
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: "@NAME@"}
      tolerations:
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
      containers:
        - name: app
          image: "@APP@"
          imagePullPolicy: Never
          env:
            - {name: TITLE, valueFrom: {configMapKeyRef: {name: settings, key: title}}}
            - {name: DATABASE_URI, valueFrom: {secretKeyRef: {name: database, key: uri}}}
            # Each request connects anew. With TLS, this and PgBouncer took half as much processor time again.
            - {name: PGSSLMODE, value: disable}
          ports:
            - {name: http, containerPort: 8080}
          # Readiness does not depend on the database. Otherwise one database failure would remove all pods.
          readinessProbe:
            httpGet: {path: /, port: 8080}
            periodSeconds: 5
            failureThreshold: 2
          livenessProbe:
            httpGet: {path: /, port: 8080}
            periodSeconds: 10
            failureThreshold: 3
          resources:
            requests: {cpu: 10m, memory: 32Mi}
---
apiVersion: v1
kind: Service
metadata:
  name: "@NAME@"
  namespace: "@NAME@"
spec:
  selector: {app: "@NAME@"}
  ports:
    - {name: http, port: 80, targetPort: 8080}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: "@NAME@"
  namespace: "@NAME@"
spec:
  ingressClassName: "@INGRESS_CLASS@"
  tls:
    - {hosts: ["@HOST@"], secretName: certificate}
  rules:
    - host: "@HOST@"
      http:
        paths:
          - path: /
            pathType: Prefix
            backend: {service: {name: "@NAME@", port: {name: http}}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: web
  namespace: "@NAME@"
spec:
  podSelector:
    matchLabels: {app: "@NAME@"}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 8080, protocol: TCP}]
---
apiVersion: docfast.dev/v1
kind: Template
metadata:
  name: invoice
  namespace: "@NAME@"
spec:
  title: Rechnung
  paper: A4
  layout: {columns: [{name: Menge, width: 12}, {name: "Einzelpreis (€)", width: 20}]}
---
apiVersion: docfast.dev/v1
kind: Template
metadata:
  name: letter
  namespace: "@NAME@"
  annotations: {docfast.dev/note: "{\"quoted\": \"yes\"}"}
spec:
  title: Brief
  paper: A5
