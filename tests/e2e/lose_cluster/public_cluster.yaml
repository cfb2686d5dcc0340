# A mail server that expects the PROXY protocol, a database without a policy, and a plan that upgrades both nodes at once.
apiVersion: v1
kind: ConfigMap
metadata: {name: mail, namespace: shop}
data:
  server.py: |
    import socketserver, time

    class Greeter(socketserver.StreamRequestHandler):
        def handle(self):
            if self.rfile.read(5) in (b"PROXY", b"\r\n\r\n\0"):
                self.wfile.write(b"220 mail.example ESMTP\r\n")
                self.rfile.read()

    time.sleep(6)  # starts more slowly than the load balancer retries, so that a drill sees an outage
    socketserver.ThreadingTCPServer.allow_reuse_address = True
    socketserver.ThreadingTCPServer(("", 30025), Greeter).serve_forever()
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: mail, namespace: shop}
spec:
  replicas: 2
  selector: {matchLabels: {app: mail}}
  template:
    metadata: {labels: {app: mail}}
    spec:
      hostNetwork: true
      terminationGracePeriodSeconds: 1
      containers:
        - name: mail
          image: IMAGE
          imagePullPolicy: Never
          command: [python3, /mail/server.py]
          ports: [{containerPort: 30025}]
          readinessProbe: {tcpSocket: {port: 30025}, periodSeconds: 1}
          volumeMounts: [{name: mail, mountPath: /mail}]
      volumes: [{name: mail, configMap: {name: mail}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: orders, namespace: shop}
spec:
  selector: {matchLabels: {app: orders}}
  template:
    metadata: {labels: {app: orders}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: postgres
          image: POSTGRES
          imagePullPolicy: Never
          command: [sleep, infinity]
          ports: [{containerPort: 5432}]
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: plans.upgrade.cattle.io}
spec:
  group: upgrade.cattle.io
  scope: Namespaced
  names: {kind: Plan, plural: plans}
  versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
---
apiVersion: upgrade.cattle.io/v1
kind: Plan
metadata: {name: everything, namespace: shop}
spec:
  concurrency: 2
  nodeSelector: {matchLabels: {kubernetes.io/os: linux}}
