# The part of CloudNativePG's API that drkit's stand-in supports. Unknown fields are preserved, so that the objects of
# a real cluster survive a round trip unchanged.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: clusters.postgresql.cnpg.io
  annotations: {dev.drkit.lab/stand-in: "drkit's stand-in for CloudNativePG"}
spec:
  group: postgresql.cnpg.io
  scope: Namespaced
  names: {kind: Cluster, listKind: ClusterList, plural: clusters, singular: cluster}
  versions:
    - name: v1
      served: true
      storage: true
      subresources:
        status: {}
        scale: {specReplicasPath: .spec.instances, statusReplicasPath: .status.instances}
      additionalPrinterColumns:
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
        - {name: Instances, type: integer, jsonPath: .status.instances}
        - {name: Ready, type: integer, jsonPath: .status.readyInstances}
        - {name: Status, type: string, jsonPath: .status.phase}
        - {name: Primary, type: string, jsonPath: .status.currentPrimary}
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              x-kubernetes-preserve-unknown-fields: true
              required: [instances, imageName, storage]
              properties:
                instances: {type: integer, minimum: 1, default: 1}
                imageName: {type: string}
                bootstrap:
                  type: object
                  additionalProperties: {type: object, x-kubernetes-preserve-unknown-fields: true}
                  # As the operator's webhook does (validateBootstrapMethod). It allows changing the method.
                  x-kubernetes-validations:
                    - rule: size(self) <= 1
                      reason: FieldValueForbidden
                      message: Only one bootstrap method can be specified at a time
                primaryLease:
                  type: object
                  properties:
                    leaseDurationSeconds: {type: integer, minimum: 1, default: 15}
                    renewDeadlineSeconds: {type: integer, minimum: 1, default: 10}
                    retryPeriodSeconds: {type: integer, minimum: 1, default: 2}
                    releasedLeaseDurationSeconds: {type: integer, minimum: 1}
                  # As the operator's webhook does (validatePrimaryLease).
                  x-kubernetes-validations:
                    - rule: self.leaseDurationSeconds > self.renewDeadlineSeconds
                    - rule: 5 * self.renewDeadlineSeconds > 6 * self.retryPeriodSeconds
                storage:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  required: [size]
                  properties:
                    size: {type: string}
            status: {type: object, x-kubernetes-preserve-unknown-fields: true}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: poolers.postgresql.cnpg.io
  annotations: {dev.drkit.lab/stand-in: "drkit's stand-in for CloudNativePG"}
spec:
  group: postgresql.cnpg.io
  scope: Namespaced
  names: {kind: Pooler, listKind: PoolerList, plural: poolers, singular: pooler}
  versions:
    - name: v1
      served: true
      storage: true
      subresources:
        status: {}
        scale: {specReplicasPath: .spec.instances, statusReplicasPath: .status.instances}
      additionalPrinterColumns:
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
        - {name: Cluster, type: string, jsonPath: .spec.cluster.name}
        - {name: Type, type: string, jsonPath: .spec.type}
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              x-kubernetes-preserve-unknown-fields: true
              required: [cluster, pgbouncer]
              properties:
                instances: {type: integer, default: 1}
                type: {type: string, enum: [rw, ro], default: rw}
                template:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  properties:
                    spec:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                      properties:
                        containers:
                          type: array
                          x-kubernetes-list-type: map
                          x-kubernetes-list-map-keys: [name]
                          items:
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                            required: [name]
                            properties:
                              name: {type: string}
                cluster:
                  type: object
                  required: [name]
                  properties:
                    name: {type: string}
            status: {type: object, x-kubernetes-preserve-unknown-fields: true}
