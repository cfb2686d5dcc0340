apiVersion: v2
name: drkit
description: Backups, their verification and failure drills for a small k3s cluster, from inside that cluster
type: application
# Both are drkit's version.
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.31.0-0" # for a Job's podFailurePolicy
keywords: [backup, disaster-recovery, k3s, postgresql]
