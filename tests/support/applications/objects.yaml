# One application in the lab. in_lab.py replaces each variable with JSON.
apiVersion: v1
kind: Namespace
metadata: {name: $name}
---
apiVersion: v1
kind: Secret
metadata: {name: environment, namespace: $name}
stringData: $environment
---
apiVersion: v1
kind: Secret
metadata: {name: settings, namespace: $name}
stringData: $files
---
apiVersion: v1
kind: Service
metadata: {name: $name, namespace: $name}
spec:
  type: NodePort
  selector: {app: $name}
  ports: [{port: $port}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: $name, namespace: $name}
spec:
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: $name}
  template:
    metadata:
      labels: {app: $name}
    spec:
      enableServiceLinks: false
      volumes:
        - {name: settings, secret: {secretName: settings}}
        - $volume
      containers:
        - name: main
          image: $image
          command: $argv
          envFrom: [{secretRef: {name: environment}}]
          volumeMounts:
            - {name: settings, mountPath: /settings}
            - {name: data, mountPath: /data}
          readinessProbe:
            httpGet: {path: $ready_path, port: $port}
            periodSeconds: 3
            timeoutSeconds: 10
