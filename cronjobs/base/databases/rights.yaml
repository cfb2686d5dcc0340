# Made by `drkit cronjobs render`: change drkit.yaml and render again.
apiVersion: v1
kind: ServiceAccount
metadata:
  labels:
    app.kubernetes.io/component: databases
    app.kubernetes.io/name: drkit
  name: drkit-databases
