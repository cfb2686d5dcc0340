# A PostgreSQL server without an operator, in one application's namespace. in_lab.py replaces each variable with JSON.
# Like the official image, it initializes an empty volume at its first start.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: backend, namespace: $name}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: Service
metadata: {name: backend, namespace: $name}
spec:
  selector: {app: backend}
  ports: [{port: 5432}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: backend, namespace: $name}
spec:
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: backend}
  template:
    metadata:
      labels: {app: backend}
    spec:
      enableServiceLinks: false
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: backend}}
      containers:
        - name: main
          image: $image
          env:
            - {name: PGDATA, value: /data/store}
            - {name: FIRST_STATEMENTS, value: $statements}
          command:
            - sh
            - -ec
            - |
              if [ ! -d "$$PGDATA" ]; then
                  rm -rf /data/new
                  initdb --encoding=UTF8 --locale=C.UTF-8 --auth-local=trust --auth-host=scram-sha-256 /data/new
                  echo 'host all all all scram-sha-256' >>/data/new/pg_hba.conf
                  echo "$$FIRST_STATEMENTS" | postgres --single -D /data/new postgres
                  mv /data/new "$$PGDATA"
              fi
              exec postgres -c 'listen_addresses=*'
          volumeMounts:
            - {name: data, mountPath: /data}
          readinessProbe:
            exec: {command: [pg_isready]}
            periodSeconds: 3
            timeoutSeconds: 10
