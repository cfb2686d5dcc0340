# Applications that work in production. A rebuild breaks each of them, except the last.
apiVersion: v1
kind: Namespace
metadata: {name: gone-image}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: app, namespace: gone-image}
spec:
  selector: {matchLabels: {app: app}}
  template:
    metadata: {labels: {app: app}}
    spec:
      containers:
        - name: app
          image: "$gone_image"
          command: [sleep, infinity]
---
apiVersion: v1
kind: Namespace
metadata: {name: own-directory}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: app, namespace: own-directory}
spec:
  selector: {matchLabels: {app: app}}
  template:
    metadata: {labels: {app: app}}
    spec:
      containers:
        - name: app
          image: "$image"
          command: [sleep, infinity]
          volumeMounts: [{name: host, mountPath: /host, readOnly: true}]
      volumes: [{name: host, hostPath: {path: /srv/made-by-hand, type: Directory}}]
---
apiVersion: v1
kind: Namespace
metadata: {name: skipped-volume}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: app, namespace: skipped-volume}
spec:
  selector: {matchLabels: {app: app}}
  template:
    metadata: {labels: {app: app}}
    spec:
      containers:
        - name: app
          image: "$image"
          command: [sleep, infinity]
          readinessProbe: {exec: {command: [test, -f, /files/license]}, periodSeconds: 5}
          volumeMounts: [{name: files, mountPath: /files}]
      volumes: [{name: files, persistentVolumeClaim: {claimName: files}}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: files, namespace: skipped-volume, annotations: {drkit.dev/backup: skip}}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: fill, namespace: skipped-volume}
spec:
  template:
    spec:
      restartPolicy: Never
      containers:
        - name: fill
          image: "$image"
          command: [touch, /files/license]
          volumeMounts: [{name: files, mountPath: /files}]
      volumes: [{name: files, persistentVolumeClaim: {claimName: files}}]
---
# Its telemetry is blocked too, which must not excuse it.
apiVersion: v1
kind: Namespace
metadata: {name: wrong-password, labels: {docfast.dev/uses-database: "yes"}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: app, namespace: wrong-password}
spec:
  selector: {matchLabels: {app: app}}
  template:
    metadata: {labels: {app: app}}
    spec:
      containers:
        - name: app
          image: "$image"
          readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 3}
          env: [{name: URI, valueFrom: {secretKeyRef: {name: database, key: uri}}}]
          command:
            - python3
            - -c
            - |
              import os, psycopg, signal, socket
              try:
                  socket.create_connection("$outside".split(":"), 1).close()
              except OSError as error:
                  print("no telemetry at $outside:", error)
              with psycopg.connect(os.environ["URI"]), socket.create_server(("", 8080), backlog=4096):
                  signal.pause()
---
apiVersion: v1
kind: Secret
metadata: {name: database, namespace: wrong-password}
data: {uri: "$uri"}
---
apiVersion: v1
kind: Namespace
metadata: {name: needs-outside}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: app, namespace: needs-outside}
spec:
  selector: {matchLabels: {app: app}}
  template:
    metadata: {labels: {app: app}}
    spec:
      containers:
        - name: app
          image: "$image"
          readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 3}
          command:
            - python3
            - -c
            - |
              import signal, socket
              socket.create_connection("$outside".split(":"), 1).close()
              with socket.create_server(("", 8080), backlog=4096):
                  signal.pause()
