# The smallest PostgreSQL cluster for the applications, with the names of the sample workload's.
apiVersion: v1
kind: Namespace
metadata: {name: postgres}
---
apiVersion: postgresql.cnpg.io/v1
kind: Cluster
metadata: {name: main-db, namespace: postgres}
spec:
  instances: 1
  imageName: $image
  imagePullPolicy: Never
  bootstrap:
    initdb: {database: app, owner: app}
  storage: {size: 1Gi, storageClass: local-path}
