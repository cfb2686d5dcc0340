# Made by `drkit cronjobs render`: change drkit.yaml and render again.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: drkit-databases
spec:
  jobTemplate:
    spec:
      activeDeadlineSeconds: 54300
      backoffLimit: null
      backoffLimitPerIndex: 2
      completionMode: Indexed
      completions: 3
      maxFailedIndexes: 3
      parallelism: 3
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
            - "/etc/drkit/config/drkit-$(JOB_COMPLETION_INDEX).yaml"
            env:
            - name: POD
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: BORG_HOST_ID
              value: "drkit-drkit-$(POD)"
            - name: JOB_COMPLETION_INDEX
              valueFrom:
                fieldRef:
                  fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"
            - name: XDG_STATE_HOME
              value: "/var/lib/drkit/$(JOB_COMPLETION_INDEX)"
            - name: DRKIT_JOB_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: DRKIT_JOB_NAME
              valueFrom:
                fieldRef:
                  fieldPath: "metadata.labels['batch.kubernetes.io/job-name']"
            name: drkit
  schedule: "0 */6 * * *"
  suspend: false
  timeZone: Europe/Berlin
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
  - ports:
    - port: 443
      protocol: TCP
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: drkit-databases
spec:
  resources:
    requests:
      storage: 256Mi
