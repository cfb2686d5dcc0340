apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: csi.hetzner.cloud}
spec: {attachRequired: true, fsGroupPolicy: File}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: hcloud-volumes}
provisioner: csi.hetzner.cloud
volumeBindingMode: WaitForFirstConsumer
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {namespace: kube-system, name: csi-stand-in}
spec:
  selector: {matchLabels: {app: csi-stand-in}}
  template:
    metadata: {labels: {app: csi-stand-in}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: csi-stand-in
        image: "@IMAGE@"
        imagePullPolicy: Never
        command: [python3, /csi_node.py, $(NODE), "@LOCATION@"]
        env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
        securityContext: {capabilities: {add: [SYS_ADMIN, SYS_PTRACE]}}
        volumeMounts: [{name: registry, mountPath: /registry}]
      volumes: [{name: registry, hostPath: {path: /var/lib/kubelet/plugins_registry}}]
      hostPID: true
      tolerations: [{operator: Exists}]
---
apiVersion: v1
kind: Namespace
metadata: {name: files}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: static}
spec:
  storageClassName: manual
  accessModes: [ReadWriteOnce]
  capacity: {storage: 10Gi}
  hostPath: {path: /var/lib/static, type: DirectoryOrCreate}
  nodeAffinity:
    required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [agent-1]}]}]}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {namespace: files, name: uploads}
spec: {storageClassName: local-path, accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Gi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {namespace: files, name: static}
spec: {storageClassName: manual, accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Gi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {namespace: files, name: surviving}
spec: {storageClassName: hcloud-volumes, accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Gi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {namespace: files, name: deleted}
spec: {storageClassName: hcloud-volumes, accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Gi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {namespace: files, name: idle}
spec: {storageClassName: hcloud-volumes, accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Gi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {namespace: files, name: notes}
spec: {storageClassName: hcloud-volumes, accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Gi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {namespace: files, name: media}
spec:
  selector: {matchLabels: {app: media}}
  template:
    metadata: {labels: {app: media}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: media
        image: "@IMAGE@"
        imagePullPolicy: Never
        command: [sleep, infinity]
        volumeMounts:
        - {name: uploads, mountPath: /uploads}
        - {name: static, mountPath: /static}
        - {name: surviving, mountPath: /surviving}
        - {name: deleted, mountPath: /deleted}
      volumes:
      - {name: uploads, persistentVolumeClaim: {claimName: uploads}}
      - {name: static, persistentVolumeClaim: {claimName: static}}
      - {name: surviving, persistentVolumeClaim: {claimName: surviving}}
      - {name: deleted, persistentVolumeClaim: {claimName: deleted}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {namespace: files, name: idle}
spec:
  selector: {matchLabels: {app: idle}}
  template:
    metadata: {labels: {app: idle}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: idle
        image: "@IMAGE@"
        imagePullPolicy: Never
        command: [sleep, infinity]
        volumeMounts:
        - {name: idle, mountPath: /idle}
      volumes:
      - {name: idle, persistentVolumeClaim: {claimName: idle}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {namespace: files, name: notes}
spec:
  selector: {matchLabels: {app: notes}}
  template:
    metadata: {labels: {app: notes}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: notes
        image: "@IMAGE@"
        imagePullPolicy: Never
        command: [sleep, infinity]
        securityContext: {readOnlyRootFilesystem: true}
        volumeMounts:
        - {name: notes, mountPath: /notes}
      volumes:
      - {name: notes, persistentVolumeClaim: {claimName: notes}}
      securityContext: {runAsUser: 1000, fsGroup: 2000}
---
apiVersion: apps/v1
kind: Deployment
metadata: {namespace: files, name: redis}
spec:
  selector: {matchLabels: {app: redis}}
  template:
    metadata: {labels: {app: redis}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: redis
        image: "@IMAGE@"
        imagePullPolicy: Never
        command: [redis-server, --dir, /tmp, --appendonly, "yes", --requirepass, $(REDIS_PASSWORD)]
        env: [{name: REDIS_PASSWORD, value: secret}]
        readinessProbe: {tcpSocket: {port: 6379}, periodSeconds: 2}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {namespace: files, name: mariadb}
spec:
  selector: {matchLabels: {app: mariadb}}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {storageClassName: hcloud-volumes, accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Gi}}}
  template:
    metadata: {labels: {app: mariadb}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: mariadb
        image: "@IMAGE@"
        imagePullPolicy: Never
        command:
        - sh
        - -ec
        - |
          set -- --no-defaults --user=root --datadir=/var/lib/mysql --innodb-log-file-size=4M --skip-name-resolve
          [ -d /var/lib/mysql/mysql ] || mariadb-install-db "$@" --skip-test-db
          exec mariadbd "$@"
        readinessProbe: {tcpSocket: {port: 3306}, periodSeconds: 2}
        volumeMounts: [{name: data, mountPath: /var/lib/mysql}]
---
# As in the official image, a temporary server creates the database. Without a probe, the pod is ready before that.
apiVersion: apps/v1
kind: StatefulSet
metadata: {namespace: files, name: postgres}
spec:
  selector: {matchLabels: {app: postgres}}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {storageClassName: hcloud-volumes, accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Gi}}}
  template:
    metadata: {labels: {app: postgres}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: postgres
        image: "@IMAGE@"
        imagePullPolicy: Never
        command:
        - sh
        - -ec
        - |
          install -d -m 700 -o postgres "$PGDATA" /var/run/postgresql
          set -- setpriv --reuid=postgres --regid=postgres --clear-groups
          if [ ! -s "$PGDATA/PG_VERSION" ]; then
            "$@" initdb -N -A trust -U shop
            "$@" pg_ctl start -o '-F --listen_addresses='
            createdb -U shop shop
            "$@" pg_ctl stop
          fi
          exec "$@" postgres -F -h '*'
        env: [{name: PGDATA, value: /var/lib/postgresql/data}, {name: POSTGRES_USER, value: shop}]
        volumeMounts: [{name: data, mountPath: /var/lib/postgresql/data, subPath: pgdata}]
---
apiVersion: v1
kind: Service
metadata: {namespace: files, name: redis}
spec: {selector: {app: redis}, ports: [{port: 6379}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {namespace: files, name: client}
spec:
  selector: {matchLabels: {app: client}}
  template:
    metadata: {labels: {app: client}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: client
        image: "@IMAGE@"
        imagePullPolicy: Never
        # Records the first answer, which is empty if the client starts before the dump is loaded.
        command: [sh, -c, "until redis-cli -e -t 2 -h redis -a secret get cart >/tmp/first; do sleep 1; done; sleep infinity"]
