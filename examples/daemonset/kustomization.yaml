# A kustomize base. Override the image, settings and namespace in your own overlay; README.md has an
# example.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [weft.yaml]
configurations: [kustomizeconfig.yaml]
