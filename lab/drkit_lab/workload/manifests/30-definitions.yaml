# The sample application's own CRD.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: templates.docfast.dev
spec:
  group: docfast.dev
  scope: Namespaced
  names: {kind: Template, listKind: TemplateList, plural: templates, singular: template}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec:
              type: object
              x-kubernetes-preserve-unknown-fields: true
              required: [title]
              properties:
                title: {type: string}
                paper: {type: string, enum: [A4, A5, Letter], default: A4}
            status: {type: object, x-kubernetes-preserve-unknown-fields: true}
