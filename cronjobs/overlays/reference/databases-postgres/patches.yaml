# Made by `drkit cronjobs render`: change drkit.yaml and render again.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: drkit-databases
spec:
  jobTemplate:
    spec:
      activeDeadlineSeconds: 54300
      template:
        spec:
          containers:
          - args:
            - schedule
            - once
            - backup/databases
            - "--patience"
            - "10800"
            - "--part-will-do"
            - "--config"
            - /etc/drkit/config/drkit.yaml
            env:
            - name: POD
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: BORG_HOST_ID
              value: "drkit-drkit-$(POD)"
            name: drkit
          volumes:
          - emptyDir:
              sizeLimit: 2Gi
            name: state
            persistentVolumeClaim: null
  schedule: "0 */6 * * *"
  suspend: false
  timeZone: UTC
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: drkit-databases
spec:
  egress:
  - ports:
    - port: 53
      protocol: UDP
    - port: 53
      protocol: TCP
    to:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: kube-system
  - ports:
    - port: 23
      protocol: TCP
  - ports:
    - port: 443
      protocol: TCP
    - port: 6443
      protocol: TCP
    to:
    - ipBlock:
        cidr: "10.0.0.0/16"
    - ipBlock:
        cidr: "10.43.0.1/32"
---
"$patch": delete
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: drkit-databases
